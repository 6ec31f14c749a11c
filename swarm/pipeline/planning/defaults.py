"""The default settings of a pipeline. Does not import torch."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.planning.sample_cost import mean_tokens
from murmura.swarm.runtime.planning.tables import Commented, ModeTable, Table, Workload

WITHOUT_COPIES: Final[Table] = {
    "copies": Commented("never", "only a stage's hosts have its weights"),
    "upload_mbit_s": None,
    "audits": None,
}
_PACKED_TOKENS_MAX: Final = 2048
"""In an average microbatch. An audit recomputes a whole one on a CPU."""


def _table(work: Workload) -> Table:
    replicas = work.members // work.stages
    activations = Commented("int8", 'a quarter of the traffic of "exact"; "int4" halves it again')
    return {
        "stages": Commented(work.stages, "minimum number of nodes"),
        "layers": None,  # `murmura new` sets these two when it fits the model in memory
        "weights_sha256": None,
        "speeds": Commented(work.stage_speeds or None, "of the stages' machines"),
        "replicas_to_start": Commented(replicas, "of each stage") if replicas > 1 else None,
        "microbatches": Commented(work.batch, "microbatches per step"),
        "direct": Commented(
            True, "stages exchange activations directly instead of through one node"
        ),
        "rebalance_s": Commented(300, "how often nodes may move to the slowest stage, in seconds"),
        "activations": activations if work.stages > 1 else None,
        **_spare_keys(work),
        **_copy_keys(work),
    }


def _spare_keys(work: Workload) -> Table:
    """A built-in model has no copies, so only replicas protect it."""
    if work.model is None or work.stages == 1:
        return {}
    keys = {"spares": Commented(True, "further nodes train only if the run then ends sooner")}
    if work.may_recut and work.model.lora:
        keys["auto_recut"] = Commented(True, "the owner's node adds stages when that pays")
    return keys


def _copy_keys(work: Workload) -> Table:
    """Members keep copies of the stages. Adapters need no key for that."""
    if work.model is None or work.stages == 1:
        return {}
    mbit_s = work.upload_bytes_s * 8 / 1e6
    keys = {
        "upload_mbit_s": Commented(mbit_s or None, "copies of the stages take a tenth of this"),
        "audits": Commented(True, "members check one another's stages, and undo faults"),
    }
    if work.model.lora:
        return keys
    return keys | {"copies": Commented("always", "every member keeps a copy of every stage")}


def prepare_failover(run: RunSpec) -> tuple[Table, str]:
    if pipeline_of(run).copies:
        return {}, "from their newest complete copy"
    return {}, "only if they host every stage, because this run has no copies"


def _compressed(run: RunSpec) -> RunSpec:
    if not run.objective.tolerates_int4:
        return run
    return replace(run, table=replace(run.settings(PipelineSpec), activations="int4"))


def _packings(run: RunSpec) -> Iterator[RunSpec]:
    """4-bit activations need rows that begin alike, as those of a chat format do."""
    chat = run.data.chat
    if chat is None or chat.template == "bare" or not (run.has_examples and run.objective.can_pack):
        return
    batch = run.training.batch
    most = max(1, int(_PACKED_TOKENS_MAX / mean_tokens(run)))
    for samples in range(1, most + 1):
        if batch % samples == 0:
            table = replace(run.settings(PipelineSpec), packed=True, microbatches=batch // samples)
            yield replace(run, table=table)


DEFAULT_TABLE: Final = ModeTable(
    _table, "the model is split into stages, and each node hosts one", _compressed, _packings
)
