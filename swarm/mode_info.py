"""Mode metadata for the CLI, usable without torch or an event loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.ledger import Stepping
from murmura.protocols.models.export_guard import ExportGuard
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import ModelSettings
from murmura.swarm.runtime.planning.estimates import Estimator, MemberSpeed
from murmura.swarm.runtime.planning.estimates import MethodChoice as MethodChoice
from murmura.swarm.runtime.planning.estimates import Scaling as Scaling
from murmura.swarm.runtime.planning.estimates import StepLoad as StepLoad
from murmura.swarm.runtime.planning.tables import ModeTable, Table
from murmura.swarm.runtime.units import Unit

if TYPE_CHECKING:
    from murmura.protocols.models.model_records import ModelRecord
    from murmura.swarm.runtime.state.checkpoint import Checkpoint
    from murmura.swarm.runtime.state.inventory import StoredRun


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The operator's training options for this node."""

    host: bool = True
    """Whether to host a part of the model for other peers."""
    train: bool = True
    stage: int | None = None
    data: str = ""
    """Local path of the run's data. Empty uses the path in the run file."""
    data_folders: tuple[str, ...] | None = None
    """Directories a fetched run may read data from. None (a local run file) allows any."""
    memory_max_bytes: int | None = None
    """Total memory limit of this node. None means unlimited."""
    device: str = "auto"
    """See `swarm.runtime.hosting.device_names`."""
    threads: int = 1
    nice: int = 0
    begin_anew: bool = False
    """Ignore all saved state and start the run from scratch."""
    new_epoch: bool = False
    """Resume from the returning peers' checkpoints without a quorum (this start only)."""
    generate_cache_bytes: int = 1 << 30
    """KV cache budget for members' generation requests. 0 disables serving them."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """Estimated memory use of one part of a model. The status has it, so its fields are plain."""

    name: str
    parameters: int
    memory_bytes: int
    """Includes optimizer state and gradients; excludes activations and the program itself."""
    stage: int | None = None
    device_bytes: int = 0
    host_bytes: int = 0
    """With a GPU, these two replace `memory_bytes`. Both are 0 for a part that stays on the host."""
    activation_bytes_min: int = 0
    activation_bytes_max: int = 0
    """A node uses more than the minimum only if it has the memory."""
    trainer_bytes: int = 0
    """Memory needed to train at all, regardless of which part the node hosts."""
    worker_bytes: int = 0
    """The weights and gradient on each further device; 0 if the part uses only one."""
    gpu_activation_bytes_max: int = 0
    """If it is more than `activation_bytes_max`, because a GPU takes larger microbatches."""
    layers: int = 0
    layer_bytes: int = 0
    """The layers that a node may stream, and what each of them then frees."""
    streaming_host_bytes: int = 0
    """Replaces `host_bytes` if the layers are mapped files. It excludes those that are streamed."""
    is_last_stage: bool = False
    microbatch_samples: int = 0
    """What the run prescribes for a stage."""

    def resident(self) -> Forecast:
        """Return the forecast for a node that does not stream."""
        return replace(self, layers=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """A value from a mode's status section, exported to Prometheus as `murmura_<mode>_<name>`."""

    key: str
    """Key in the section. A list yields one sample per item; None or a missing key yields none."""
    help: str
    name: str = ""
    """Defaults to `key`. Omit the `_total` suffix, which is added to counters."""
    counts: bool = False
    """True for a counter, which only increases while the mode runs; False for a gauge."""
    unit: Unit = Unit.NUMBER
    """Unit of the value in the section. The metric uses the corresponding base unit."""
    label: tuple[str, str] = ("", "")
    """Label name and value. For a list, give only the name; the value is the item's index."""
    column: str = ""
    """For a list of tables, the key of the value in each."""

    @property
    def full_name(self) -> str:
        """The metric family name, without the mode's prefix."""
        return self.name or self.key


MERGED: Final = {"merged": "in a LoRA run: write the whole model with the adapters merged into it"}
"""The `murmura export` option of modes that train LoRA adapters."""
FORMAT_OPTIONS: Final = {**MERGED, "dtype": "the data type of the exported weights"}
"""The options that say how a model is written, rather than which."""
EXPORT_OPTIONS: Final = {
    **FORMAT_OPTIONS,
    "best": "write the model with the lowest validation loss",
}
"""The options of `murmura export` in modes that fine-tune and retain their best model."""
GUARD: Final = "guard"
"""The option in which the node passes an `ExportGuard` to a `Concluding` mode."""
EXPORT_DTYPES: Final = ("float32", "bfloat16", "float16")
Merge: TypeAlias = bool | Literal["original"] | None
"""Whether an export merges adapters. `original` merges them into the published weights, instead of
the quantized ones that they were trained with. None follows the run's `model.merged`.
"""


def merge_of(options: Mapping[str, Any]) -> Merge:
    if (merge := options.get("merged")) is None:
        return None
    return "original" if merge == "original" else bool(merge)


def merges(model: ModelSettings, merge: Merge) -> bool:
    return model.merged if merge is None else bool(merge)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    merge: Merge = None
    dtype: str = ""
    """One of `EXPORT_DTYPES`, or empty for the run's default."""
    guard: ExportGuard | None = None

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> ExportOptions:
        """Read the options that `Mode.export` receives."""
        dtype = str(options.get("dtype", ""))
        return cls(merge=merge_of(options), dtype=dtype, guard=options.get(GUARD))


AS_TRAINED: Final = ExportOptions()
UnusedSettings: TypeAlias = Iterator[tuple[str, tuple[str, ...], str]]
"""Yields a table, some of its keys, and the condition under which they are unused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModeInfo:
    """Describes a mode to the CLI and the node without importing torch.

    Hooks of type `str` are import paths of the form `package.module:function`.
    """

    name: str
    summary: str
    build: str
    """Hook, imported once the run is known: (RunContext) -> Mode."""
    duty: str = ""
    """Hook that must not import torch: (RunContext) -> swarm.mode.Duty. Empty if there is none."""
    shown: tuple[str, ...] = ()
    """The most important keys of the mode's section in `status --json`."""
    sends: str = "weights and model updates"
    """What members receive from a node that trains. The node tells its operator at every start."""
    measure: str = ""
    """Hook that imports torch: (run, data path, seconds) -> Iterator[swarm.runtime.measuring.Measured]."""
    takes_device: bool = False
    """Whether the mode supports GPUs and `measure` takes a `device` keyword. Otherwise CPU only."""
    takes_devices: bool = False
    """Whether one node can use several devices, and `measure` takes `spare_bytes` and `speedups`."""
    node_per_device: bool = False
    """Whether a node with several devices starts a further node for each of the others."""
    metrics: tuple[Metric, ...] = ()
    """Mode-specific metrics, in addition to those common to all modes."""
    check_node_options: Callable[[RunSpec, NodeOptions], None] = lambda run, node_options: None
    """Raises ValueError if the run forbids the options, or DataError if a plug-in is missing."""
    check_data: Callable[[RunSpec, str], str] = lambda run, path: "nothing to read"
    """Reads and describes the run's data, from `path` if given. Raises swarm.inputs.data.errors.DataError."""
    forecast: Callable[[RunSpec], tuple[Forecast, ...]] = lambda run: ()
    """Estimates the memory of each part a node may hold; () if that requires building the model."""
    node_forecast: Callable[[RunSpec, int], Forecast] | None = None
    """The memory of one of N nodes, if each holds several parts."""
    default_table: ModeTable | None = None
    """The settings that `murmura new` writes, and with which `murmura plan` compares the mode."""
    estimate: Estimator | None = None
    """Estimates a run's time and traffic on N members. Every forecast comes from this hook."""
    sample_rate: Callable[[RunSpec, float], float] | None = None
    """Converts the one rate from `measure` to the whole model's samples per second. Without this
    hook, the measured rates must together cover a sample's full pass through the model.
    """
    part_costs: Callable[[RunSpec], tuple[float, ...]] = lambda run: ()
    """The relative computation of the parts; () if it is proportional to their parameters."""
    shares_work: Callable[[RunSpec], bool] = lambda run: False
    """Whether the run adapts to its members, so that its estimates have `Estimate.scaling`."""
    best_method: Callable[[RunSpec, int, MemberSpeed], MethodChoice] | None = None
    """Chooses the built-in outer method for N members."""
    stepping: Callable[[RunSpec], Stepping] = lambda run: "independent"
    """How members' work relates to the run's steps, which bounds their contributions."""
    same_lineage: str = ""
    """Async hook: (caller, peers, status section, role) -> the peers whose contribution reports
    describe this node's model. Empty means all members.
    """
    nodes_to_start: Callable[[RunSpec], int] = lambda run: 1
    """Number of nodes required to start training."""
    stages: Callable[[RunSpec], int] = lambda run: 0
    """The stages that must all be online to train a step; 0 if a node can train alone."""
    weights_sha256: Callable[[RunSpec], str] = lambda run: ""
    """The hash with which a node verifies one stage's weights; empty if it needs whole files."""
    round_steps_max: Callable[[RunSpec], int] = lambda run: 1
    """How far a member's step may be ahead of the state that all members have."""
    unused_settings: Callable[[RunSpec], UnusedSettings] = lambda run: iter(())
    """The keys that the run's other settings leave without effect."""
    disputed_after: Callable[[Path, RunSpec], int | None] = lambda folder, run: None
    """Reads from the run directory the last step without an accused host's work, if one is accused.

    It covers discarded models, and any others whose dispute `set_aside_faulty` does not mark.
    """
    set_aside_faulty: Callable[[StoredRun, Sequence[Path]], StoredRun] = lambda stored, _: stored
    """Applies `StoredRun.judged_by`, with the evidence in these directories of the run."""
    final_records: Callable[[RunSpec, Sequence[Checkpoint], Sequence[str]], list[ModelRecord]] = (
        lambda run, checkpoints, parts: []
    )
    """Reads the final models of a mode whose parts count separate steps."""
    prepare_failover: Callable[[RunSpec], tuple[Table, str]] | None = None
    """Returns the mode's keys for `deadlines.failover_s`, and ends the words `survivors continue`."""
    last_members: Callable[[Path], frozenset[PeerID]] = lambda folder: frozenset()
    """Reads from the run directory who the members were when this node last left the run."""
    authors: Callable[[Path], Mapping[PeerID, bool]] = lambda folder: {}
    """Reads from the run directory who has published work, and whether each still does."""
    access_effects: Callable[[Path, Access, Access], Iterator[str]] = lambda folder, old, new: iter(
        ()
    )
    """Describes what a change of bans or the allowlist does to the work in the run directory."""
    waits_for: Callable[[Any], str] = lambda section: ""
    """Describes what a draining node awaits from other peers; empty if nothing. Its argument is the
    mode's status section, whose type only the mode knows.
    """
    result: str = ""
    """Hook: (ResultContext) -> Result, both in swarm.results.export.result. Empty means one model, which
    `Mode.export` writes, or which the hooks below assemble from checkpoints.
    """
    name_in_model: str = ""
    """Hook: (part, name) -> the parameter's name in the full model. Empty keeps names unchanged."""
    assemble_parts: str = ""
    """Hook in place of `name_in_model`: (run, checkpoints by part) -> the full model's parameters."""
    build_exported: str = ""
    """Hook that imports torch: (metadata, tensors) -> nn.Module, for an export with settings under the
    mode's name. Raises swarm.results.export.single_file.ExportError. Empty uses the run's model as is.
    """
    checkpoint_parts: Callable[[RunSpec], tuple[str, ...]] = lambda run: ()
    """The parts of a full checkpoint, which `[start]` can refer to; () if the mode has no support."""
    history_files: tuple[str, ...] = ()
    """Patterns of files in the run directory, besides checkpoints, that an amendment invalidates."""
    is_whole: Callable[[str, bytes], bool] = lambda part, note: False
    """Whether a checkpoint, given its part name and note, is the complete, best available model."""
    stored_model: str = ""
    """Hook that imports torch: (run, checkpoints) -> swarm.results.export.stored_model.StoredModel. For modes
    whose parts count steps separately; by default a model is all `checkpoint_parts` at one step.
    """
    check_start: str = ""
    """Hook that imports torch: (run, checkpoints) -> None. Raises ValueError with a user-facing
    message if the run cannot start from these files.
    """
    options: Mapping[str, str] = field(default_factory=dict)
    """The mode's `murmura export` options other than the path: name -> help."""
    only_trainers_export: bool = False
    """Whether a node that only hosts lacks a part of the model, and cannot fetch it."""
    check_export: str = ""
    """Hook that checks (run, parameters) before an offline export. Raises ExportError."""
