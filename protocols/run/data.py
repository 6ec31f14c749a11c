"""`[data]`: the training data, a union tagged by `kind`. A node whose data hash differs does not train."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final, Literal, NamedTuple, TypeAlias

from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.kind import KindSettings
from murmura.protocols.schema import Natural, Positive, Range, SchemaError, Size

HeldOut: TypeAlias = Annotated[float, Range(0.001, 0.5)]
Sha256: TypeAlias = Annotated[str, Size(64, 64)]
SAMPLED_SHARDS_MAX: Final = 128
CodePage: TypeAlias = Literal[
    "", "cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp1258",
    "cp437", "cp850", "cp852", "cp866", "cp874", "cp932", "cp949", "big5", "gb18030", "euc-jp",
    "iso8859-2", "iso8859-15", "koi8-r", "koi8-u", "mac-roman",
]  # fmt: skip
"""Each has a single spelling, because it is part of the run's hash."""
_Around: TypeAlias = Annotated[str, Size(0, 8192)]


class SharedFile(NamedTuple):
    """All of a run's data as one file, which members can download from each other."""

    sha256: str
    bytes_max: int


class DataSettings(KindSettings):
    """What each kind of data declares. Every kind also has a `pattern`, which may be empty."""

    __slots__ = ()

    is_text: ClassVar[bool] = False
    is_labelled: ClassVar[bool] = False
    """Images with their classes."""
    is_ordered: ClassVar[bool] = False
    """Samples have positions in shuffled passes, so that they can be assigned and counted."""
    is_private: ClassVar[bool] = False
    """Each member has different data, which never leaves its machine."""
    is_streamed: ClassVar[bool] = False
    """Nodes fetch it while they train, so a step may have to wait."""
    is_scripted: ClassVar[bool] = False
    """A user's script chooses the batches, and the length of the run."""
    is_replaceable: ClassVar[bool] = False
    """An amendment can replace it."""
    always_holds_out: ClassVar[bool] = True
    """There is validation data even if the run does not evaluate during training."""
    is_legacy: ClassVar[bool] = False
    """As in the release that defined it, `tokenizer.json` alone tokenizes it, and exports are float32."""
    smallest_shape: ClassVar[tuple[int, int, int, int]] = (1, 1, 1, 2)
    """Channels, height, width and classes of images, as far as is known before they are read."""

    # Keys of some kinds, with their values in all others.
    hub: str = ""
    subset: str = ""
    train_split: str = ""
    partition: str = ""
    fedprox: float = 0.0
    chat: ChatFormat | None = None

    @property
    def chat_format(self) -> ChatFormat | TurnsSpec | None:
        """How conversations are written as text; None if there are none."""
        return self.chat

    @property
    def has_labels(self) -> bool:
        """Whether the run itself states that the answers are labels."""
        return False

    @property
    def has_roles(self) -> bool:
        """Whether the trained text marks who speaks, so that the model can be used in a chat."""
        return self.chat is not None and self.chat.template != "bare"

    @property
    def is_common_text(self) -> bool:
        """Whether all peers sample from the same text."""
        return self.is_text and not self.is_private

    @property
    def needs_copy(self) -> bool:
        """Whether a member needs files from its operator or from other members."""
        return True

    @property
    def digest(self) -> str:
        """The hash of the data that all members read, or an empty string if there is none."""
        return ""

    @property
    def shared_file(self) -> SharedFile | None:
        return None

    @property
    def is_shareable(self) -> bool:
        """Whether members can download it from each other."""
        return self.is_streamed or self.shared_file is not None

    @property
    def row_files(self) -> LocalFiles | None:
        """How files are read into rows; None unless a node holds all rows of the data."""
        return None

    @property
    def example_tokens(self) -> float:
        """The typical length of an example; 0 if the run does not say."""
        return 0

    def pass_size(self, context: int) -> tuple[float, int]:
        """Return the sequences and the tokens in one pass; 0 if the run does not say."""
        return 0, 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TextSpec(DataSettings):
    """Text files, read as raw bytes."""

    is_text = True
    is_legacy = True

    kind: Literal["text"] = "text"
    pattern: Annotated[str, Size(1, 1024)]
    """Default location of the data: a file, a directory or a glob such as `{stdlib}/**/*.py`."""
    sha256: Sha256
    """Hash of the data, from `murmura new` or `murmura config data`. With kind `text`, it covers
    the sorted file names and contents.
    """
    bytes_max: Annotated[int, Range(1024, 1 << 40)] = 16 * 1024 * 1024
    """Text beyond this size, in file name order, is ignored."""
    held_out: HeldOut = 0.05
    """Fraction of the text, at its end, that is used for validation."""

    @property
    def digest(self) -> str:
        return self.sha256


@dataclass(frozen=True, slots=True, kw_only=True)
class DocumentsSpec(TextSpec):
    """Text extracted from documents and tables.

    The hash covers that text as UTF-8, in file name order. It does not depend on names, encodings,
    line endings or compression.
    """

    kind: Literal["documents"]  # type: ignore[assignment]  # in all but its name it is a TextSpec
    encoding: CodePage = ""
    """Encoding of non-Unicode files that declare none. If empty, they are skipped."""
    column: Annotated[str, Size(1, 64)] = "text"
    """The column to read from tables (.csv, .jsonl, .parquet)."""

    @property
    def shared_file(self) -> SharedFile:
        return SharedFile(self.sha256, self.bytes_max)


@dataclass(frozen=True, slots=True, kw_only=True)
class TurnsSpec:
    """The literal delimiters that the model's chat template puts around messages."""

    opening: _Around = ""
    """Precedes the first question if there is no system message."""
    before_system: _Around = ""
    """Precedes the system message."""
    after_system: _Around = ""
    """Separates the system message from the first question."""
    answer: _Around
    """Separates a question from its answer."""
    end: _Around
    """Follows an answer, and is included in the loss."""
    question: _Around = ""
    """Separates `end` from the next question."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatsSpec(DocumentsSpec):
    """Conversations, one per table row. The loss is the mean over a step's answer tokens.

    The hash covers the formatted conversations.
    """

    kind: Literal["chats"]  # type: ignore[assignment]  # as above
    turns: TurnsSpec

    @property
    def chat_format(self) -> TurnsSpec:
        return self.turns

    @property
    def has_roles(self) -> bool:
        return True


_Column: TypeAlias = Annotated[str, Size(0, 256)]
UNLABELLED_MAX: Final = 8
Labels: TypeAlias = Literal["", "one", "several"]
SKIP_MAX: Final = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class ColumnsSpec:
    """`[data.columns]`: the columns that form a conversation, if their names are not recognized.

    The columns of a table without a header are named "1", "2" and so on.
    """

    ADDED: ClassVar[tuple[str, ...]] = ("choices", "rejected", "labels", "unlabelled")

    prompt: Annotated[tuple[_Column, ...], Size(0, 16)] = ()
    """Joined with blank lines to form the user's message."""
    answer: _Column = ""
    """The column with the assistant's message."""
    system: _Column = ""
    """The column with the system message."""
    messages: _Column = ""
    """The column with a list of messages."""
    choices: Annotated[tuple[_Column, ...], Size(0, 16)] = ()
    """The options that follow the prompt: one column with a list, or a column for each."""
    rejected: _Column = ""
    """The column with an answer that is worse than `answer`. Each row is then a preference pair."""
    labels: Labels = ""
    """Each answer is `one` label, or a list of `several` that is learned and scored whole."""
    unlabelled: Annotated[tuple[_Column, ...], Size(0, UNLABELLED_MAX)] = ()
    """Answers that stand for "no label", such as `-1`. Their rows are left out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitSpec:
    """`[data.split]`: a sequence's own hash decides its split, so adding data moves no sequence."""

    ADDED: ClassVar[tuple[str, ...]] = ("by_prompt",)

    seed: Natural = 0
    """Seeds the assignment. `murmura new` picks one that holds out the requested fraction."""
    passage_bytes: Natural = 0
    """For byte models, the size of the pieces that are assigned to a split; at least the context."""
    by_prompt: bool = False
    """Conversations and pairs with the same prompt are in the same split."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExamplesSpec(DocumentsSpec):
    """A dataset of documents and conversations, trained in shuffled passes. `murmura new` writes it.

    The hash covers the examples and their given splits (`swarm.inputs.data.examples.prepared`).
    """

    ADDED: ClassVar[tuple[str, ...]] = ("split", "train_split")
    LOCAL: ClassVar[tuple[str, ...]] = ("pattern",)

    is_ordered = True
    is_replaceable = True
    always_holds_out = False
    is_legacy = False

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
    train_split: _Column = ""
    """The split to train on, or `all`."""
    chat: ChatFormat | None = None
    """Required if there are conversations."""
    skip: Annotated[tuple[Natural, ...], Size(0, SKIP_MAX)] = ()
    """Indices of the examples on which `chat` differs from the model's template."""
    tokens_sha256: Annotated[str, Size(0, 64)] = ""
    """Hash of the tokenized examples. A node whose libraries tokenize differently does not train."""
    training_sequences: Natural = 0
    """Sequences in one pass, used to convert `training.passes` to steps."""
    training_tokens: Natural = 0
    """Tokens in one pass, used to convert `training.tokens` to steps."""
    split: SplitSpec | None = None
    """Without it, the validation data is sampled from the dataset as a whole."""

    @property
    def row_files(self) -> LocalFiles:
        return LocalFiles(**{key: getattr(self, key) for key in LocalFiles.LOCAL})

    @property
    def example_tokens(self) -> float:
        return self.training_sequences and self.training_tokens / self.training_sequences

    def pass_size(self, context: int) -> tuple[float, int]:
        return self.training_sequences, self.training_tokens

    @property
    def has_labels(self) -> bool:
        return bool(self.columns.labels)


HUB_NAME: Final = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardsSpec(DataSettings):
    """Parquet, Arrow or JSON files that nodes fetch as they train. The hash covers their list."""

    LOCAL: ClassVar[tuple[str, ...]] = ("pattern", "shard_list")
    ADDED: ClassVar[tuple[str, ...]] = (
        "reader",
        "encoding",
        "train_split",
        "sampled",
        "sampled_tokens_per_mb",
        "held_out_shards",
    )

    is_text = True
    is_ordered = True
    is_streamed = True

    kind: Literal["shards"]
    sha256: Sha256
    pattern: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """This machine's shards. Never sent."""
    shard_list: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """This machine's copy of the list. Never sent."""
    hub: Annotated[str, Size(0, 200)] = ""
    """The Hub dataset, as `owner/name`."""
    revision: Annotated[str, Size(0, 40)] = ""
    """Its commit."""
    subset: _Column = ""
    """The dataset's configuration."""
    column: Annotated[str, Size(1, 256)] = "text"
    """The column with the documents."""
    tokens_per_mb: Annotated[
        dict[Annotated[str, Size(1, 16)], Annotated[int, Range(1, 1 << 32)]], Size(1, 32)
    ]
    """By format, unless a sampled shard applies. A shard's further tokens are left out; fewer shorten its sequences."""
    training_tokens: Positive
    """Tokens in one pass."""
    held_out_sequences: Annotated[int, Range(1, 1 << 14)] = 64
    """Sequences for validation."""
    mix: Annotated[int, Range(1, 256)] = 4
    """Shards that are cached and shuffled together."""
    tokens_sha256: Annotated[str, Size(0, 64)] = ""
    """Hash of a tokenized sample, which nodes must reproduce."""
    reader: Annotated[int, Range(1, 2)] = 1
    """1 reads only Parquet, and JSON Lines in UTF-8 that is plain, gzip or zstd. 2 reads all formats."""
    encoding: CodePage = ""
    """Encoding of non-Unicode JSON files, with reader 2."""
    train_split: _Column = ""
    """The split to train on, or `all`. By default, the files that belong to no other split."""
    sampled: Annotated[tuple[Natural, ...], Size(0, SAMPLED_SHARDS_MAX)] = ()
    """Positions in the list of the shards that stand for their sources."""
    sampled_tokens_per_mb: Annotated[
        tuple[Annotated[int, Range(0, 1 << 32)], ...], Size(0, SAMPLED_SHARDS_MAX)
    ] = ()
    """For each of them, or 0 if it is unreadable."""
    held_out_shards: Natural = 0
    """The first N sampled shards share the validation sequences. With 0, one shard gives them."""

    def __post_init__(self) -> None:
        if len(self.sampled_tokens_per_mb) != len(self.sampled):
            raise SchemaError("sampled_tokens_per_mb", "must have an entry for each sampled shard")
        if self.hub and not HUB_NAME.fullmatch(self.hub):
            raise SchemaError("hub", "must be a dataset's name, as in owner/name")
        if self.hub and not re.fullmatch("[0-9a-f]{40}", self.revision):
            raise SchemaError("revision", "must be a commit of 40 hex digits")

    @property
    def digest(self) -> str:
        return self.sha256

    @property
    def needs_copy(self) -> bool:
        return not self.hub

    def pass_size(self, context: int) -> tuple[float, int]:
        return self.training_tokens / context, self.training_tokens


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalFiles:
    """Where a member's own data is and how it is read, with the keys of `ExamplesSpec`."""

    LOCAL: ClassVar[tuple[str, ...]] = (
        "pattern",
        "encoding",
        "subset",
        "train_split",
        "column",
        "columns",
    )

    pattern: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """A file, directory or glob on this machine. Neither hashed nor sent."""
    encoding: CodePage = field(default="", compare=False)
    """Encoding of this member's non-Unicode files."""
    subset: _Column = field(default="", compare=False)
    """The configuration to read, if this member's dataset has several."""
    train_split: _Column = field(default="", compare=False)
    """This member's split to train on."""
    column: _Column = field(default="", compare=False)
    """A column of this member's tables to read as plain text."""
    columns: ColumnsSpec | None = field(default=None, compare=False)

    @property
    def labels(self) -> Labels:
        return self.columns.labels if self.columns else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnDataSpec(LocalFiles, DataSettings):
    """Each member trains on its own examples, which are never sent to peers."""

    LOCAL: ClassVar[tuple[str, ...]] = (*LocalFiles.LOCAL, "earlier_reader")

    is_text = True
    is_ordered = True
    is_private = True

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
    earlier_reader: bool = field(default=False, compare=False)
    """Expect a header and CSV's quotes. A node sets this for files that it read before 0.11.0."""

    @property
    def row_files(self) -> LocalFiles:
        return self

    @property
    def example_tokens(self) -> float:
        return self.sequence_tokens


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionSpec(DataSettings):
    """How labelled samples are partitioned among peers that each hold a whole model."""

    is_labelled = True

    partition: Literal["iid", "dirichlet"] = "iid"
    """`dirichlet` gives each partition its own label distribution (arXiv:1909.06335)."""
    alpha: Annotated[float, Range(1e-3, 1e3)] = 0.5
    """Dirichlet concentration. Smaller values give more skewed partitions."""
    partitions: Annotated[int, Range(1, 65536)] = 8
    """Number of partitions. Each peer takes a free one, or shares one if none is free."""
    held_out: HeldOut = 0.2
    """Fraction of the samples used for validation, the same for all peers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImagesSpec(PartitionSpec):
    """An `.npz` file with uint8 images `x`, (N, H, W) or (N, H, W, C), and labels `y` from 0."""

    kind: Literal["images"]
    pattern: Annotated[str, Size(1, 1024)]
    """Path of the file."""
    sha256: Sha256
    """Hash of the file."""

    @property
    def digest(self) -> str:
        return self.sha256


@dataclass(frozen=True, slots=True, kw_only=True)
class DigitsSpec(PartitionSpec):
    """The 1,797 handwritten digits of 8 x 8 pixels that scikit-learn ships (the extra `digits`)."""

    pattern = ""
    smallest_shape = (1, 8, 8, 10)

    kind: Literal["digits"]

    @property
    def needs_copy(self) -> bool:
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptDataSpec(DataSettings):
    """Data that a user's script supplies. It is not checked."""

    pattern = ""
    is_scripted = True

    kind: Literal["script"]

    @property
    def needs_copy(self) -> bool:
        return False


DataSpec: TypeAlias = (
    TextSpec
    | DocumentsSpec
    | ChatsSpec
    | ExamplesSpec
    | ImagesSpec
    | DigitsSpec
    | ScriptDataSpec
    | OwnDataSpec
    | ShardsSpec
)


SharedTextSpec: TypeAlias = TextSpec | ShardsSpec
"""Text that is the same for all peers."""
