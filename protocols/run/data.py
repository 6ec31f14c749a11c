"""`[data]`: what is learned from. A union by `kind`. A node whose files hash differently does not train."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import Natural, Range, Size

HeldOut: TypeAlias = Annotated[float, Range(0.001, 0.5)]
Sha256: TypeAlias = Annotated[str, Size(64, 64)]
CodePage: TypeAlias = Literal[
    "", "cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp1258",
    "cp437", "cp850", "cp852", "cp866", "cp874", "cp932", "cp949", "big5", "gb18030", "euc-jp",
    "iso8859-2", "iso8859-15", "koi8-r", "koi8-u", "mac-roman",
]  # fmt: skip
"""Each under one name, since it is hashed with the run."""
_Around: TypeAlias = Annotated[str, Size(0, 8192)]


@dataclass(frozen=True, slots=True, kw_only=True)
class TextSpec:
    """Text, as bytes."""

    kind: Literal["text"] = "text"
    pattern: Annotated[str, Size(1, 1024)]
    """Where a node looks by default: a file, a folder, or a glob such as `{stdlib}/**/*.py`."""
    sha256: Sha256
    """Of the files' names and contents in sorted order; `murmura config data PATH --kind text` prints it."""
    bytes_max: Annotated[int, Range(1024, 1 << 40)] = 16 * 1024 * 1024
    """Text past this, in sorted order, is not used: a folder of any size starts quickly and fits in memory."""
    held_out: HeldOut = 0.05
    """Share of the text, at its end, that is never trained on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DocumentsSpec(TextSpec):
    """Files as people have them, each read as the text that it shows. Whatever trains on text takes it, too.

    The hash is of that text in UTF-8, in the order of the files' names: not of names, encodings, line ends or packing.
    """

    kind: Literal["documents"]  # type: ignore[assignment]  # in all but its name it is a TextSpec
    encoding: CodePage = ""
    """Of files that are neither Unicode nor say what they are. It is never guessed: without it they are left out."""
    column: Annotated[str, Size(1, 64)] = "text"
    """What is read of each row of a table (.csv, .jsonl, .parquet)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TurnsSpec:
    """What stands around the texts of a conversation, as the model's own chat template has it: strings, and no program."""

    opening: _Around = ""
    """Before the first question, where no text of the system's comes before it."""
    before_system: _Around = ""
    after_system: _Around = ""
    """Between a text of the system's and the first question."""
    answer: _Around
    """Between a question and its answer."""
    end: _Around
    """Behind an answer: the model learns to write it."""
    question: _Around = ""
    """Between that and the next question."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatsSpec(DocumentsSpec):
    """Conversations in the rows of tables. A model learns the answers alone; the loss is the mean over a step's tokens of them.

    The hash is of the conversations as the model reads them.
    """

    kind: Literal["chats"]  # type: ignore[assignment]  # as above
    turns: TurnsSpec


_Column: TypeAlias = Annotated[str, Size(0, 256)]
SKIP_MAX: Final = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class ColumnsSpec:
    """`[data.columns]`: the columns that form a conversation, if their names are not recognized."""

    prompt: Annotated[tuple[_Column, ...], Size(0, 16)] = ()
    """Joined with blank lines to form the user's message."""
    answer: _Column = ""
    system: _Column = ""
    messages: _Column = ""
    """A list of messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitSpec:
    """`[data.split]`: a sequence's own hash decides its split, so adding data moves no sequence."""

    seed: Natural = 0
    passage_bytes: Natural = 0
    """For byte models, the size of the pieces that are assigned to a split; at least the context."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamplesSpec(DocumentsSpec):
    """A dataset of documents and conversations, trained in shuffled passes. `murmura new` writes it.

    The hash covers the examples and their given splits (`swarm.datasets.prepared`).
    """

    ADDED: ClassVar[tuple[str, ...]] = ("split",)
    LOCAL: ClassVar[tuple[str, ...]] = ("pattern",)

    kind: Literal["examples"]  # type: ignore[assignment]  # as above
    pattern: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """Where the files are on this machine. Not hashed, and never sent."""
    bytes_max: Annotated[int, Range(1, 1 << 40)] = 1 << 40
    """Limit on a download of the examples from peers. Data is never truncated to it."""
    held_out: Annotated[float, Range(0.0, 0.5)] = 0.05
    """Share of the examples that is sampled for validation, unless the dataset has such a split."""
    column: _Column = ""
    """Read this column of every table as plain text. Empty: recognize the columns."""
    columns: ColumnsSpec = field(default_factory=ColumnsSpec)
    subset: _Column = ""
    """The configuration to read, in a dataset that has several."""
    chat: ChatFormat | None = None
    """Required if there are conversations."""
    skip: Annotated[tuple[Natural, ...], Size(0, SKIP_MAX)] = ()
    """Indices of the examples on which `chat` differs from the model's template."""
    tokens_sha256: Annotated[str, Size(0, 64)] = ""
    """Hash of the tokenized examples. A node whose libraries tokenize differently does not train."""
    training_sequences: Natural = 0
    training_tokens: Natural = 0
    """The size of one pass, which converts `training.tokens` and `training.passes` to steps."""
    split: SplitSpec | None = None
    """Without it, the validation data is sampled from the dataset as a whole."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalFiles:
    """Where a member's own data is and how it is read, with the keys of `ExamplesSpec`."""

    LOCAL: ClassVar[tuple[str, ...]] = ("pattern", "encoding", "subset", "column", "columns")

    pattern: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    encoding: CodePage = field(default="", compare=False)
    subset: _Column = field(default="", compare=False)
    column: _Column = field(default="", compare=False)
    columns: ColumnsSpec | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnDataSpec(LocalFiles):
    """Each member trains on its own examples. Not a `TextSpec`, because members download those."""

    kind: Literal["own"]
    passes_max: Annotated[float, Range(1e-9, 1e6)] = 3.0
    """A member with little data takes smaller batches, so that the run repeats it no more often."""
    held_out: HeldOut | None = None
    """Each member's validation share. By default it depends on the size of its data."""
    fedprox: Annotated[float, Range(0.0, 1e6)] = 0.0
    """The weight of the proximal term (mu in arXiv:1812.06127), which limits drift between averages."""
    sequence_tokens: Natural = 0
    """A typical sequence length, to show contributions in tokens; 0 takes the context."""
    chat: ChatFormat | None = None
    """Without it, conversations are skipped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionSpec:
    """How labelled samples are cut between peers whose models differ (modes with a whole model on each peer)."""

    partition: Literal["iid", "dirichlet"] = "iid"
    """`dirichlet`: each partition has a mixture of labels of its own (Hsu et al. 2019, arXiv:1909.06335)."""
    alpha: Annotated[float, Range(1e-3, 1e3)] = 0.5
    """Of the Dirichlet distribution: the smaller, the fewer labels dominate a partition."""
    partitions: Annotated[int, Range(1, 65536)] = 8
    """Every peer takes one that is free, or shares one when none is."""
    held_out: HeldOut = 0.2
    """Share of the samples that is never trained on; the same for all peers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImagesSpec(PartitionSpec):
    """Labelled images in one `.npz` file: `x` (N, H, W) or (N, H, W, C) uint8, `y` (N,) whole numbers from 0."""

    kind: Literal["images"]
    pattern: Annotated[str, Size(1, 1024)]
    """The file."""
    sha256: Sha256
    """Of the file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DigitsSpec(PartitionSpec):
    """The 1,797 handwritten digits of 8 x 8 pixels that scikit-learn ships (the extra `digits`)."""

    kind: Literal["digits"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptDataSpec:
    """Whatever somebody's own script feeds its model. Nobody checks it."""

    kind: Literal["script"]


DataSpec: TypeAlias = (
    TextSpec
    | DocumentsSpec
    | ChatsSpec
    | ExamplesSpec
    | ImagesSpec
    | DigitsSpec
    | ScriptDataSpec
    | OwnDataSpec
)
