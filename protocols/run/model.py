"""`[model]`: which network. A union by `kind`, each kind with keys of its own."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.schema import Range, SchemaError, Size

Dtype: TypeAlias = Literal["float32", "float64"]
"""Both are exact enough that replicas agree; narrower ones are not offered yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkSpec:
    """A narrow way between the stages of a pipeline: the model learns which directions of its activations pass."""

    width: Annotated[int, Range(16, 65536)]
    """Numbers of a token that are sent on, and of the gradient that comes back. Eight of them say which token it is."""
    stages: Annotated[int, Range(2, 1024)]
    """In how many the model is cut: the links are part of it, wherever it is trained or used."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ByteTransformerSpec:
    """A causal transformer over bytes. The defaults are the demo's: 0.66 M parameters."""

    ADDED: ClassVar[tuple[str, ...]] = ("link",)

    kind: Literal["byte-transformer"] = "byte-transformer"
    layers: Annotated[int, Range(1, 1024)] = 3
    width: Annotated[int, Range(8, 65536)] = 128
    heads: Annotated[int, Range(1, 1024)] = 4
    context: Annotated[int, Range(8, 1 << 20)] = 128
    """Tokens a sequence has; the byte transformer predicts each from those before it."""
    dtype: Dtype = "float32"
    link: LinkSpec | None = None

    def __post_init__(self) -> None:
        if self.link is not None and self.link.width > self.width:
            raise SchemaError("link.width", f"must be at most width ({self.width})")
        if self.link is not None and self.link.stages > self.layers:
            raise SchemaError("link.stages", f"must be at most layers ({self.layers})")
        if self.width % self.heads:
            raise SchemaError("heads", f"must divide width ({self.width}), {self.heads} does not")
        if self.width // self.heads % 2:  # rotary positions turn pairs of numbers
            raise SchemaError(
                "heads", f"must leave an even width per head, not {self.width // self.heads}"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class MlpSpec:
    """Fully connected layers with ReLU between them, over flattened samples."""

    kind: Literal["mlp"]
    layers: Annotated[int, Range(1, 256)] = 3
    """Weight matrices, the output's included."""
    width: Annotated[int, Range(1, 65536)] = 128
    dtype: Dtype = "float32"


@dataclass(frozen=True, slots=True, kw_only=True)
class ConvnetSpec:
    """Convolutions of 3 x 3 with ReLU and pooling, then one fully connected layer."""

    kind: Literal["convnet"]
    channels: Annotated[tuple[Annotated[int, Range(1, 4096)], ...], Size(1, 16)] = (16, 32)
    """Of each convolution; each halves height and width."""
    norm: bool = False
    """A batch normalisation after each convolution; its running statistics stay each peer's own."""
    dtype: Dtype = "float32"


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
class ScriptModelSpec:
    """The model of somebody's own script (`murmura.join`). No daemon can train it: it has no code for it."""

    ADDED: ClassVar[tuple[str, ...]] = ("tensors",)
    kind: Literal["script"]
    sha256: Annotated[str, Size(64, 64)]
    """Of the parameters' names, shapes and dtypes, so that only scripts with the same model take part."""
    parameters: Annotated[int, Range(1, 1 << 40)]
    """How many numbers it has, for people and for bounds on messages."""
    tensors: TensorTable | None = None
    """In a run of `murmura.attach`, what is trained, so that whoever has another model is told what differs
    (swarm.learner.identity)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptExpertsSpec:
    """Experts of any kind that scripts host and ask (`murmura.Server`, `murmura.RemoteMixtureOfExperts`)."""

    kind: Literal["script-experts"]
    width: Annotated[int, Range(1, 65536)]
    """Of an expert's input and output: it maps (rows, width) to (rows, width)."""
    layers: Annotated[
        dict[
            Annotated[str, Size(1, 32)],
            Annotated[tuple[Annotated[int, Range(1, 65536)], ...], Size(1, 4)],
        ],
        Size(1, 256),
    ]
    """The grid of each layer; it may stay mostly empty."""
    dtype: Dtype = "float32"


@dataclass(frozen=True, slots=True, kw_only=True)
class LoraSpec:
    """`[model.lora]`: the model stays as it is, and small matrices beside its own are trained (arXiv:2106.09685)."""

    rank: Annotated[int, Range(1, 4096)]
    """Rows of a matrix: how much they can learn, and how much an average sends."""
    alpha: Annotated[float, Range(1e-3, 1e6)]
    """What they give is multiplied by alpha / rank."""
    targets: Annotated[tuple[Annotated[str, Size(1, 100)], ...], Size(1, 100)]
    """The layers that get them, by the last part of their names, such as `q_proj`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HuggingFaceSpec:
    """A causal language model of the `transformers` library, from a folder that `save_pretrained` wrote.

    `murmura new TEXT --model FOLDER` writes the table. The counts are those of the folder's config, so that what a run takes
    is known before its files are there.
    """

    TOKENS: ClassVar[str] = "int32"
    """Dtype of a token on its way; a byte elsewhere."""
    ADDED: ClassVar[tuple[str, ...]] = ("lora", "files", "base_bits")
    LOCAL: ClassVar[tuple[str, ...]] = ("folder",)

    kind: Literal["huggingface"]
    sha256: Annotated[str, Size(64, 64)]
    """`protocols.run.files.digest_of` the folder's files: config, tokenizer, and weights. Without weights they are drawn from the seed."""
    parameters: Annotated[int, Range(1, 1 << 40)]
    layers: Annotated[int, Range(1, 1024)]
    width: Annotated[int, Range(1, 65536)]
    vocabulary: Annotated[int, Range(2, 1 << 24)]
    tied: bool = False
    """Embedding and output are one matrix. In a pipeline, where they are on different nodes, each is trained by itself."""
    context: Annotated[int, Range(8, 1 << 20)] = 256
    """Tokens in a training sequence; the model itself may see more."""
    dtype: Literal["float32"] = "float32"
    lora: LoraSpec | None = None
    """Train adapters alone."""
    base_bits: Literal[4, 8, 16, 32] = 32
    """The most bits that a frozen weight keeps. 16 loses nothing of a model published in 16 bits."""
    files: Literal[1, 2] = 1
    """Which files the hash covers. Version 2 adds all tokenizer files and follows the shard index."""
    folder: Annotated[str, Size(0, 4096)] = field(default="", compare=False)
    """Where the files are on this machine. Not hashed, and never sent."""

    def __post_init__(self) -> None:
        if self.lora is None and self.base_bits != 32:
            raise SchemaError("base_bits", "applies to frozen weights, so it needs [model.lora]")

    @property
    def end_parameters(self) -> int:
        """Of the embedding, and again of the output."""
        return self.vocabulary * self.width

    @property
    def layer_parameters(self) -> int:
        """Of one layer, as if all were alike."""
        ends = self.end_parameters * (1 if self.tied else 2)
        return max(1, (self.parameters - ends) // self.layers)

    @property
    def trained_share(self) -> float:
        """Of a layer's numbers, those that are trained: of a square matrix for each target, about."""
        return 1.0 if self.lora is None else min(1.0, 2.0 * self.lora.rank / self.width)


@dataclass(frozen=True, slots=True, kw_only=True)
class InstalledModelSpec:
    """A model that every volunteer has installed, as an entry point of the group `murmura.models` with this name."""

    kind: Annotated[str, Size(1, 64)]
    layers: Annotated[int, Range(1, 1024)] = 1
    """What a pipeline cuts into stages."""
    width: Annotated[int, Range(1, 65536)] = 128
    """Numbers per token, or per sample, that pass between stages."""
    context: Annotated[int, Range(1, 1 << 20)] = 1
    dtype: Dtype = "float32"
    options: Annotated[
        dict[Annotated[str, Size(1, 64)], bool | int | float | Annotated[str, Size(0, 256)]],
        Size(0, 64),
    ] = field(default_factory=dict)
    """Whatever else the model wants to know."""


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
"""Models that can be cut between layers."""
