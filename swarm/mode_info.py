"""What is known of a mode without loading torch or an event loop: all that the command line needs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from murmura.protocols.contributions.ledger import Stepping
from murmura.protocols.earlier_names import formerly
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.units import Unit


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """What the volunteer wants of this node, as far as it concerns training."""

    host: bool = True
    """Offer to hold a part of the model for others."""
    train: bool = True
    stage: int | None = None
    data: str = ""
    """Where the run's data is on this machine; empty takes the place that the run names."""
    data_folders: tuple[str, ...] | None = None
    """Where a fetched run may name data; None for a run file of one's own, which may name any."""
    memory_max_bytes: int | None = None
    """What this node may take in all; None: no bound."""
    device: str = "auto"
    """`auto`, `cpu`, `cuda` or `cuda:1`."""
    threads: int = 1
    nice: int = 0
    begin_anew: bool = False
    """Look at nothing that was kept of the run: it begins again."""
    new_epoch: bool = False
    """Of this start alone: go on from the disks of those who are back, without a majority."""
    generate_cache_bytes: int = 1 << 30
    """For the KV caches of members' answers; 0 opts out of computing them."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """What one part of a model will take."""

    name: str
    parameters: int
    memory_bytes: int
    """With optimizer and gradient; activations and the program itself come on top."""
    stage: int | None = None
    device_bytes: int = 0
    host_bytes: int = 0
    """With a GPU, these two replace `memory_bytes`. Both are 0 for a part that stays on the host."""
    activation_bytes_min: int = 0
    activation_bytes_max: int = 0
    """A node uses more than the minimum only if it has the memory."""
    trainer_bytes: int = 0
    """What a node needs in order to train at all, whichever part it hosts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepLoad:
    """What one step asks of equal machines."""

    samples: int
    """That are learned from in it, by all together."""
    sent_bytes: float = 0.0
    """By each, while it computes."""
    waited_bytes: float = 0.0
    """By each, while it does nothing else."""
    waited_s: float = 0.0
    """For others, besides."""
    may_skip: bool = False
    """What the line has no time for is not sent; else the step lasts until it is."""


@dataclass(frozen=True, slots=True)
class Machine:
    """A step on n samples takes `overhead_s + n * sample_s`."""

    sample_s: float
    overhead_s: float
    upload_bytes_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Scaling:
    """What equal machines make of a run whose work they share."""

    nodes: int
    active_nodes: int
    """The others are on standby."""
    samples_per_second: float
    seconds: float
    speedup: float
    """Over one machine, to the same loss. It is lower than the gain in throughput."""
    local_batch: int
    round_seconds: float
    sent_bytes_per_second: float


@dataclass(frozen=True, slots=True)
class MethodChoice:
    name: str
    forecast: Scaling
    link_too_slow: bool
    """The bandwidth alone keeps the default method from using a second machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """One figure of a mode's section of the status, as Prometheus reads it: `murmura_<mode>_<name>`."""

    key: str
    """In the section. A list becomes one sample for each item; None and what is missing become none."""
    help: str
    name: str = ""
    """Empty: the key. Without the suffix `_total`, which counters get."""
    counts: bool = False
    """It only grows while the mode runs: a counter. Else a gauge."""
    unit: Unit = Unit.NUMBER
    """Of the value in the section; the metric's is the base unit that belongs to it."""
    label: tuple[str, str] = ("", "")
    """Name and value of a label; of a list the name alone, and the value is the item's index."""

    @property
    def full_name(self) -> str:
        """The name of the family, without the mode's prefix."""
        return self.name or self.key


MERGED: Final = {"merged": "in a LoRA run: write the whole model with the adapters merged into it"}
"""An option of `murmura export`, for modes that train such."""
EXPORT_OPTIONS: Final = {
    **MERGED,
    "best": "write the model with the lowest validation loss",
    "dtype": "the data type of the exported weights",
}
"""The options of `murmura export` in modes that fine-tune and retain their best model."""
EXPORT_DTYPES: Final = ("float32", "bfloat16", "float16")
Merge: TypeAlias = bool | Literal["original"]
"""Whether an export merges adapters. `original` merges them into the published weights, instead of
the quantized ones that they were trained with.
"""


def merge_of(options: Mapping[str, Any]) -> Merge:
    """Read the export option `merged`."""
    return "original" if options.get("merged") == "original" else bool(options.get("merged"))


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    """The form in which a model is written."""

    merge: Merge = False
    dtype: str = ""
    """One of `EXPORT_DTYPES`, or empty for the run's default."""

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> ExportOptions:
        """Read the options that `Mode.export` receives."""
        return cls(merge=merge_of(options), dtype=str(options.get("dtype", "")))


AS_TRAINED: Final = ExportOptions()
UnusedSettings: TypeAlias = Iterator[tuple[str, tuple[str, ...], str]]
"""Each is a table, some of its keys, and the circumstance in which they are not used."""


@formerly(check_wishes="check_node_options")
@dataclass(frozen=True, slots=True, kw_only=True)
class ModeInfo:
    """What the command line and the node know of a mode before, or without, loading torch."""

    name: str
    summary: str
    build: str
    """`package.module:function`, imported once the run is known; called with a RunContext, returns a Mode."""
    shown: tuple[str, ...] = ()
    """Keys of the mode's section in `status --json` that a person looks for first."""
    measure: str = ""
    """`package.module:function`, which loads torch: (run, where the data is, seconds) -> Iterator[swarm.measuring.Measured]."""
    takes_device: bool = False
    """It can compute on a GPU, and `measure` takes the volunteer's `device` by that name. Else it uses the processor."""
    metrics: tuple[Metric, ...] = ()
    """Figures of its section that are worth a curve, besides those that all modes have."""
    check_node_options: Callable[[RunSpec, NodeOptions], None] = lambda run, node_options: None
    """Raises ValueError if the run does not allow the options, and DataError if it needs a missing plug-in."""
    check_data: Callable[[RunSpec, str], str] = lambda run, path: "nothing to read"
    """Reads the run's data, from `path` if given, and says what was found. Raises swarm.data.errors.DataError."""
    forecast: Callable[[RunSpec], tuple[Forecast, ...]] = lambda run: ()
    """What each part that a node may hold will take; () where nobody can tell without building it."""
    load: Callable[[RunSpec, int], StepLoad] | None = None
    """What a step asks of so many nodes: `murmura plan` compares modes by it, and `measure` then names a sample's whole way."""
    shares_work: Callable[[RunSpec], bool] = lambda run: False
    """Whether the run adapts to its nodes, so that `scaling` forecasts it in place of `load`."""
    stepping: Callable[[RunSpec], Stepping] = lambda run: "independent"
    """How members' work relates to the run's steps, which bounds their contributions."""
    same_lineage: str = ""
    """`package.module:function`, async: (caller, peers, status section, role) -> the peers whose reports of contributions
    describe this node's model. Empty: those of all members do."""
    scaling: Callable[[RunSpec, int, Machine], Scaling] | None = None
    best_method: Callable[[RunSpec, int, Machine], MethodChoice] | None = None
    """Chooses the built-in outer method for this many machines."""
    nodes_to_start: Callable[[RunSpec], int] = lambda run: 1
    """With how many nodes training begins."""
    stages: Callable[[RunSpec], int] = lambda run: 0
    """The stages that must all be online to train a step; 0 if a node can train alone."""
    round_steps_max: Callable[[RunSpec], int] = lambda run: 1
    """How far a member's step may be ahead of the state that all members have."""
    unused_settings: Callable[[RunSpec], UnusedSettings] = lambda run: iter(())
    """The keys that the run's other settings leave without effect."""
    last_members: Callable[[Path], frozenset[PeerID]] = lambda folder: frozenset()
    """With whom this node was in the run when it last left it, from what the mode keeps in the run's folder."""
    waits_for: Callable[[Mapping[str, Any]], str] = lambda section: ""
    """What a draining node waits for, from its section of the status; empty when for nothing that others decide."""
    name_in_model: str = ""
    """module:function of (part, name): what a parameter of a part is called in the whole model; empty: as in the part."""
    build_exported: str = ""
    """`package.module:function`, which loads torch: (metadata, tensors) -> nn.Module, of a file that the mode has exported and
    that has its settings under the mode's name. Raises swarm.state.export.ExportError. Empty: it is the run's model as it is."""
    checkpoint_parts: Callable[[RunSpec], tuple[str, ...]] = lambda run: ()
    """The parts of a whole checkpoint, which `[start]` can name; () in a mode that does not know it."""
    history_files: tuple[str, ...] = ()
    """Patterns in the run's folder, besides checkpoints, that an amendment makes obsolete."""
    is_whole: Callable[[str, bytes], bool] = lambda part, note: False
    """Whether a checkpoint, by its part's name and its note, is the best model that there is, all of it."""
    stored_model: str = ""
    """`package.module:function`, which loads torch: (run, checkpoints) -> swarm.state.stored_model.StoredModel. For a mode
    whose parts count separate steps; by default a model is all `checkpoint_parts` at one step."""
    check_start: str = ""
    """`package.module:function`, which loads torch: (run, checkpoints) -> None. Raises ValueError, with a sentence, when
    the run cannot begin from these files."""
    options: Mapping[str, str] = field(default_factory=dict)
    """What `murmura export` takes in this mode besides a path: name -> help."""
    check_export: str = ""
    """`module:function` that checks (run, parameters) before an offline export. Raises ExportError."""
