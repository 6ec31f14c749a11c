"""`[model]`: the architecture, a union tagged by `kind`. Each kind has its own keys."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Final, Literal, NamedTuple, Self, TypeAlias

from murmura.protocols.run.data import HUB_NAME, DataSettings
from murmura.protocols.run.kind import KindSettings
from murmura.protocols.schema import Natural, Range, SchemaError, Size

Dtype: TypeAlias = Literal["float32", "float64"]
"""Both are precise enough for replicas to agree. Lower precisions are not supported yet."""

EXPERTS: Final = "experts."
COMMIT: Final = re.compile("[0-9a-f]{40}")
LORA_TOKENS_MAX: Final = 1024
_BYTE_VALUES: Final = 256
_LAYER_MATRICES: Final = 16
"""The width x width matrices assumed per layer if the run has no parameter count. A transformer layer has 12."""


class ModelDirectory(NamedTuple):
    """The files that define a model, which members can download from each other."""

    folder: str
    sha256: str
    files: int
    """The version of the file list."""


class HubRevision(NamedTuple):
    """A model on the Hugging Face Hub, at one commit."""

    name: str
    revision: str


class ModelSettings(KindSettings):
    """What each kind of model declares."""

    __slots__ = ()

    TOKENS: ClassVar[str] = "uint8"
    """Data type of tokens on the wire."""
    has_tokenizer: ClassVar[bool] = False
    """Without one, a language model reads bytes, and cannot learn from conversations or shards."""
    can_recompute: ClassVar[bool] = False
    """It can trade time for the memory of activations and logits."""

    # Keys of some kinds, with their values in all others.
    context: int = 1
    dtype: Dtype = "float32"
    norm: bool = False
    tied: bool = False
    link: LinkSpec | None = None
    lora: LoraSpec | None = None
    merged: bool = False
    base_bits: int = 32
    nf4_parameters: int = 0
    mixture: MixtureSpec | None = None
    adapters: AdaptersSpec | None = None
    lineage: tuple[Ancestor, ...] = ()
    folder: str = ""
    adapters_file: str = ""

    def learns_from(self, data: DataSettings) -> bool:
        """Tell whether a peer can train the whole model on this data."""
        return False

    @property
    def layered(self) -> LayeredModelSpec | None:
        """The sizes of a language model that can be split between layers."""
        return None

    @property
    def transformer(self) -> Transformer | None:
        """The sizes of a transformer whose memory can be estimated without building it."""
        return None

    @property
    def directory(self) -> ModelDirectory | None:
        """None if code alone defines the model."""
        return None

    @property
    def published(self) -> HubRevision | None:
        """Where the run says that the Hub has the files of `directory`."""
        return None

    def located_at(self, folder: str) -> Self:
        """Return these settings with the local path of the model's directory, if it has one."""
        return self

    def with_adapters_at(self, file: str) -> Self:
        """Like `located_at`, for the file of `adapters`."""
        return self

    def with_context(self, context: int) -> Self:
        """Return the same model for longer or shorter sequences. Raises SchemaError."""
        raise SchemaError("context", "is part of a built-in model, and cannot change")

    @property
    def head_layers(self) -> int:
        """The cost of the output layer, measured in layers."""
        return 0


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkSpec:
    """A learned bottleneck between pipeline stages, which reduces bandwidth."""

    width: Annotated[int, Range(16, 65536)]
    """Elements sent per token in each direction. Eight of them identify the token."""
    stages: Annotated[int, Range(2, 1024)]
    """Must equal `pipeline.stages`. The bottlenecks remain part of the exported model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ByteTransformerSpec(ModelSettings):
    """A causal transformer over bytes. The defaults are the demo's: 0.66 M parameters."""

    ADDED: ClassVar[tuple[str, ...]] = ("link",)

    vocabulary = _BYTE_VALUES
    trained_share = 1.0

    kind: Literal["byte-transformer"] = "byte-transformer"
    layers: Annotated[int, Range(1, 1024)] = 3
    """Number of transformer blocks."""
    width: Annotated[int, Range(8, 65536)] = 128
    """Hidden size."""
    heads: Annotated[int, Range(1, 1024)] = 4
    """Number of attention heads. `width / heads` must be an even integer."""
    context: Annotated[int, Range(8, 1 << 20)] = 128
    """Sequence length in bytes."""
    dtype: Dtype = "float32"
    """Data type of the parameters."""
    link: LinkSpec | None = None

    def __post_init__(self) -> None:
        if self.link is not None and self.link.width > self.width:
            raise SchemaError("link.width", f"must be at most width ({self.width})")
        if self.link is not None and self.link.stages > self.layers:
            raise SchemaError("link.stages", f"must be at most layers ({self.layers})")
        if self.width % self.heads:
            raise SchemaError("heads", f"must divide width ({self.width}), {self.heads} does not")
        if self.width // self.heads % 2:  # rotary embeddings rotate pairs of elements
            raise SchemaError(
                "heads", f"must leave an even width per head, not {self.width // self.heads}"
            )

    def learns_from(self, data: DataSettings) -> bool:
        return data.is_text

    @property
    def layered(self) -> Self:
        return self

    @property
    def transformer(self) -> Self:
        return self

    @property
    def layer_parameters(self) -> int:
        return 12 * self.width**2

    @property
    def active_layer_parameters(self) -> int:
        return self.layer_parameters

    @property
    def parameters(self) -> int:
        """The approximate parameter count."""
        return self.layers * self.layer_parameters + 2 * self.vocabulary * self.width

    @property
    def active_parameters(self) -> int:
        return self.parameters

    @property
    def trained_parameters_max(self) -> int:
        return _parameters_max(self)

    @property
    def buffer_bytes(self) -> int:
        """The size of the rotary tables while they are computed in float64."""
        return 16 * self.context * (self.width // self.heads)


class _ClassifierSettings(ModelSettings):
    __slots__ = ()

    def learns_from(self, data: DataSettings) -> bool:
        return data.is_labelled


@dataclass(frozen=True, slots=True, kw_only=True)
class MlpSpec(_ClassifierSettings):
    """Fully connected layers with ReLU between them, over flattened samples."""

    kind: Literal["mlp"]
    layers: Annotated[int, Range(1, 256)] = 3
    """Number of linear layers, including the output layer."""
    width: Annotated[int, Range(1, 65536)] = 128
    """Hidden size."""
    dtype: Dtype = "float32"
    """Data type of the parameters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConvnetSpec(_ClassifierSettings):
    """Convolutions of 3 x 3 with ReLU and pooling, then one fully connected layer."""

    kind: Literal["convnet"]
    channels: Annotated[tuple[Annotated[int, Range(1, 4096)], ...], Size(1, 16)] = (16, 32)
    """Output channels of each convolution. Each layer halves the height and width."""
    norm: bool = False
    """Add batch normalization after each convolution. Running statistics are not averaged."""
    dtype: Dtype = "float32"
    """Data type of the parameters."""


TENSOR_LINES_MAX: Final = 400
TENSOR_NAME_MAX: Final = 100
"""Together well below the 64 KiB that a run may have."""
TensorTable: TypeAlias = Annotated[
    dict[
        Annotated[str, Size(1, TENSOR_NAME_MAX)],
        Annotated[tuple[Annotated[int, Range(0, 1 << 40)], ...], Size(0, 8)],
    ],
    Size(0, TENSOR_LINES_MAX),
]
"""Name to shape; `layers.0-9.weight` stands for ten tensors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptModelSpec(ModelSettings):
    """A model defined in a user's script (`murmura.join`). Daemons cannot train it."""

    ADDED: ClassVar[tuple[str, ...]] = ("tensors",)
    kind: Literal["script"]
    sha256: Annotated[str, Size(64, 64)]
    """Hash of the parameter names, shapes and dtypes, which all peers must match."""
    parameters: Annotated[int, Range(1, 1 << 40)]
    """Parameter count, for display and for message size limits."""
    tensors: TensorTable | None = None
    """The trained tensors, which `murmura.attach` records to explain a model mismatch."""

    def learns_from(self, data: DataSettings) -> bool:
        return data.is_scripted


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptExpertsSpec(ModelSettings):
    """Experts that scripts host (`murmura.Server`) and call (`murmura.RemoteMixtureOfExperts`)."""

    kind: Literal["script-experts"]
    width: Annotated[int, Range(1, 65536)]
    """An expert's input and output have the shape (rows, width)."""
    layers: Annotated[
        dict[
            Annotated[str, Size(1, 32)],
            Annotated[tuple[Annotated[int, Range(1, 65536)], ...], Size(1, 4)],
        ],
        Size(1, 256),
    ]
    """The expert grid of each layer, by layer name. A grid may be sparsely populated."""
    dtype: Dtype = "float32"
    """Data type of an expert's input and output."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoraSpec:
    """Freeze the model and train low-rank adapters (LoRA, arXiv:2106.09685)."""

    ADDED: ClassVar[tuple[str, ...]] = ("token_ids", "token_deviation", "expert_rank")

    rank: Annotated[int, Range(1, 4096)]
    """Adapter rank, which determines capacity and traffic per round."""
    alpha: Annotated[float, Range(1e-3, 1e6)]
    """Adapter output is scaled by `alpha / rank`."""
    targets: Annotated[tuple[Annotated[str, Size(1, 100)], ...], Size(1, 1024)]
    """The layers to adapt, by the last components of their names, such as `q_proj` or `experts.down_proj`."""
    token_ids: Annotated[tuple[Natural, ...], Size(0, LORA_TOKENS_MAX)] = ()
    """If `targets` has the embedding or the output layer, only the rows of these tokens are trained.
    Empty: all rows.
    """
    token_deviation: Annotated[float, Range(0.0, 100.0)] = 0.0
    """Standard deviation of the random initial matrix in the adapters of those two layers. Their rows
    learn in proportion to it. 0: as in `peft`.
    """
    expert_rank: Annotated[int, Range(0, 4096)] = 0
    """Rank of each expert's adapters, in the targets that begin with `experts.`. Their output is also
    scaled by `alpha / rank`. 0: `rank`.
    """

    @classmethod
    def of_rank(cls, rank: int, targets: tuple[str, ...], mixture: MixtureSpec | None) -> Self:
        """Return the adapters of a new run.

        The experts that a token passes through share the rank (Schulman et al., "LoRA Without
        Regret", 2025).
        """
        share = math.ceil(rank / mixture.active) if mixture else rank
        return cls(
            rank=rank, alpha=2.0 * rank, targets=targets, expert_rank=share if share < rank else 0
        )

    @property
    def expert_targets(self) -> tuple[str, ...]:
        return tuple(filter(is_expert_target, self.targets))


def is_expert_target(target: str) -> bool:
    """Tell whether a target is a parameter that stacks the matrices of all experts."""
    return target.startswith(EXPERTS) and target.removeprefix(EXPERTS).isidentifier()


@dataclass(frozen=True, slots=True, kw_only=True)
class AdaptersSpec:
    """Existing adapters that the run tunes further. Members download them from each other."""

    sha256: Annotated[str, Size(64, 64)]
    """Hash of their `adapter_model.safetensors`."""
    bytes_max: Annotated[int, Range(0, 1 << 40)]
    """Its size."""


LINEAGE_MAX: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Ancestor:
    """An earlier tuning of the model, for its card. Nothing verifies it."""

    name: Annotated[str, Size(0, 64)]
    """The name of its run, or of its directory."""
    run: Annotated[str, Size(0, 64)] = ""
    """The run's ID; empty for another program's adapters."""
    step: Natural = 0
    """The step that it had reached."""
    settings: Annotated[str, Size(0, 512)] = ""
    """Its hyperparameters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureSpec:
    """The experts of a mixture-of-experts model, as in its config, and their balance loss."""

    experts: Annotated[int, Range(1, 1 << 20)]
    """Experts per layer."""
    active: Annotated[int, Range(1, 1 << 20)]
    """Experts per token and layer."""
    parameters: Annotated[int, Range(1, 1 << 40)]
    """Parameter count of all experts in all layers."""
    balance: Annotated[float, Range(0.0, 10.0)] = 0.0
    """Weight of a loss that spreads each sequence evenly over each layer's experts. It replaces the
    router loss of the model's config, and is not included in reported losses.
    """

    def __post_init__(self) -> None:
        if self.active > self.experts:
            raise SchemaError("active", f"must be at most experts ({self.experts})")

    @property
    def idle_parameters(self) -> int:
        """The parameter count of the experts that a token does not pass through."""
        return self.parameters * (self.experts - self.active) // self.experts


@dataclass(frozen=True, slots=True, kw_only=True)
class HuggingFaceSpec(ModelSettings):
    """A `transformers` causal language model in a `save_pretrained` directory.

    `murmura new TEXT --model MODEL` writes this table. It repeats the sizes in the model's config,
    so that a node can forecast its memory before downloading the model.
    """

    TOKENS: ClassVar[str] = "int32"
    ADDED: ClassVar[tuple[str, ...]] = (
        "lora",
        "files",
        "base_bits",
        "hub",
        "revision",
        "mixture",
        "adapters",
        "lineage",
        "merged",
        "nf4_parameters",
    )
    LOCAL: ClassVar[tuple[str, ...]] = ("folder", "adapters_file")

    has_tokenizer = True
    can_recompute = True
    buffer_bytes = 0  # limited when the config is read

    kind: Literal["huggingface"]
    sha256: Annotated[str, Size(64, 64)]
    """Hash of the config, tokenizer and weights. Without weights, `seed` initializes them."""
    parameters: Annotated[int, Range(1, 1 << 40)]
    """Parameter count."""
    layers: Annotated[int, Range(1, 1024)]
    """Number of decoder layers."""
    width: Annotated[int, Range(1, 65536)]
    """Hidden size."""
    vocabulary: Annotated[int, Range(2, 1 << 24)]
    """Vocabulary size."""
    tied: bool = False
    """Input and output embeddings are tied. Must be false in a pipeline."""
    context: Annotated[int, Range(8, 1 << 20)] = 256
    """Maximum tokens in a training sequence. The model may support more."""
    dtype: Literal["float32"] = "float32"
    """Data type of the trained parameters."""
    lora: LoraSpec | None = None
    """Train only adapters."""
    merged: bool = False
    """Exports are whole models with the adapters merged, unless `--no-merged` is passed."""
    mixture: MixtureSpec | None = None
    """The model is a mixture of experts."""
    base_bits: Literal[4, 8, 16, 32] = 32
    """Maximum bits per frozen weight. 16 is lossless for a model published in 16 bits."""
    nf4_parameters: Annotated[int, Range(0, 1 << 40)] = 0
    """How many parameters are published in bitsandbytes NF4. They stay so, whatever `base_bits` is."""
    files: Literal[1, 2, 3] = 1
    """Which files the hash covers. Version 2 adds all tokenizer files and follows the shard index; 3 adds `chat_template.json`."""
    hub: Annotated[str, Size(0, 200)] = ""
    """The model's name on the Hugging Face Hub, from which each node fetches what it needs."""
    revision: Annotated[str, Size(0, 40)] = ""
    """The commit of `hub`."""
    folder: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """Where the files are on this machine. Not hashed, and never sent."""
    adapters: AdaptersSpec | None = None
    """Without it, the adapters of `lora` start as no change to the model."""
    adapters_file: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """Where `adapters` is on this machine. Not hashed, and never sent."""
    lineage: Annotated[tuple[Ancestor, ...], Size(0, LINEAGE_MAX)] = ()
    """The earlier tunings, oldest first, each with `name`, `run`, `step` and `settings`."""

    def __post_init__(self) -> None:
        if self.lora is None and self.adapters is not None:
            raise SchemaError("adapters", "needs the [model.lora] with which they were trained")
        if self.lora is not None and max(self.lora.token_ids, default=0) >= self.vocabulary:
            raise SchemaError("lora.token_ids", f"must be below vocabulary ({self.vocabulary})")
        if self.lora is None and self.merged:
            raise SchemaError("merged", "applies to adapters, so it needs [model.lora]")
        if self.lora is None and self.base_bits != 32:
            raise SchemaError("base_bits", "applies to frozen weights, so it needs [model.lora]")
        if (self.hub or self.revision) and not HUB_NAME.fullmatch(self.hub):
            raise SchemaError("hub", "must be a model's name, as in owner/name")
        if self.hub and not COMMIT.fullmatch(self.revision):
            raise SchemaError("revision", "must be a commit of 40 hex digits")
        if self.mixture is not None and self.mixture.parameters >= self.parameters:
            raise SchemaError("mixture.parameters", "must be fewer than the model's")
        if self.nf4_parameters > self.parameters:
            raise SchemaError("nf4_parameters", "must be at most the model's")
        if self.hub and self.files < 2:
            raise SchemaError("files", "must be 2 or 3 for a model from the Hub")

    def learns_from(self, data: DataSettings) -> bool:
        return data.is_text

    @property
    def layered(self) -> Self:
        return self

    @property
    def transformer(self) -> Self:
        return self

    @property
    def directory(self) -> ModelDirectory:
        return ModelDirectory(self.folder, self.sha256, self.files)

    @property
    def published(self) -> HubRevision | None:
        return HubRevision(self.hub, self.revision) if self.hub else None

    def located_at(self, folder: str) -> Self:
        return replace(self, folder=folder)

    def with_adapters_at(self, file: str) -> Self:
        return replace(self, adapters_file=file) if self.adapters else self

    def with_context(self, context: int) -> Self:
        return replace(self, context=context)

    @property
    def head_layers(self) -> int:
        """Cost is proportional to parameters, so a small model's head costs as much as several layers."""
        return round(self.end_parameters / self.active_layer_parameters)

    @property
    def is_quantized(self) -> bool:
        """Whether the frozen weights differ noticeably from the published ones."""
        return self.base_bits < 16

    @property
    def end_parameters(self) -> int:
        """The parameter count of the embedding, and equally of the output layer."""
        return self.vocabulary * self.width

    @property
    def layer_parameters(self) -> int:
        """The parameter count of one layer, assuming that all are equal."""
        ends = self.end_parameters * (1 if self.tied else 2)
        return max(1, (self.parameters - ends) // self.layers)

    @property
    def has_balance(self) -> bool:
        return self.mixture is not None and self.mixture.balance > 0

    @property
    def active_parameters(self) -> int:
        """The parameters that a token passes through, which determine the computation."""
        return self.parameters - (self.mixture.idle_parameters if self.mixture else 0)

    @property
    def active_layer_parameters(self) -> int:
        idle = self.parameters - self.active_parameters
        return max(1, self.layer_parameters - idle // self.layers)

    @property
    def trained_share(self) -> float:
        """The approximate trained fraction of a layer's parameters, assuming a square matrix per target."""
        return 1.0 if self.lora is None else min(1.0, 2.0 * self.lora.rank / self.width)

    @property
    def trained_parameters_max(self) -> int:
        """An adapter has two matrices, and its share is an estimate."""
        return int(self.parameters * min(1.0, 2 * self.trained_share))


@dataclass(frozen=True, slots=True, kw_only=True)
class InstalledModelSpec(ModelSettings):
    """A model from a package that every peer has installed."""

    vocabulary = _BYTE_VALUES

    kind: Annotated[str, Size(1, 64)]
    """Name of an entry point in the group `murmura.models`."""
    layers: Annotated[int, Range(1, 1024)] = 1
    """Number of layers that a pipeline can split into stages."""
    width: Annotated[int, Range(1, 65536)] = 128
    """Elements per token or sample that pass between stages."""
    context: Annotated[int, Range(1, 1 << 20)] = 1
    """Sequence length."""
    dtype: Dtype = "float32"
    """Data type of the parameters."""
    options: Annotated[
        dict[Annotated[str, Size(1, 64)], bool | int | float | Annotated[str, Size(0, 256)]],
        Size(0, 64),
    ] = field(default_factory=dict)
    """Additional settings for the model."""

    def learns_from(self, data: DataSettings) -> bool:
        return not data.is_scripted

    @property
    def layered(self) -> Self:
        return self

    @property
    def trained_parameters_max(self) -> int:
        return _parameters_max(self)


def _parameters_max(model: LayeredModelSpec) -> int:
    return _LAYER_MATRICES * (model.layers + 1) * model.width**2


ModelSpec: TypeAlias = (
    ByteTransformerSpec
    | MlpSpec
    | ConvnetSpec
    | ScriptModelSpec
    | ScriptExpertsSpec
    | HuggingFaceSpec
    | InstalledModelSpec
)

LayeredModelSpec: TypeAlias = ByteTransformerSpec | HuggingFaceSpec | InstalledModelSpec
"""Models that can be split between layers."""
Transformer: TypeAlias = ByteTransformerSpec | HuggingFaceSpec
