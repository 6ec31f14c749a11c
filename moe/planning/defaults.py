"""The default settings of a run with remote experts. Does not import torch."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from murmura.protocols.learning.recipes import recipe_name
from murmura.protocols.moe.settings import MoeSpec, expert_hidden
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.runtime.planning.sample_cost import token_flops
from murmura.swarm.runtime.planning.tables import Commented, ModeTable, Table, Workload, two_digits

_BYTE_EXPERTS: Final = 8
_AVERAGE_EVERY: Final = 8
_OVERLAP_FLOPS_MIN: Final = 5e8
"""Per layer and step. Below it, the further calls take longer than the computation that they hide."""
_NARROW_WIDTH: Final = 512
_NARROW_OVERLAP_FLOPS_MIN: Final = 5e9
"""Likewise below that width. At 224 and 2e9, overlapping took a quarter more CPU time."""
_STATE_BYTES: Final = 12
"""Per parameter of a backup: the weight and two moments."""
_BACKUP_BYTES_PER_S: Final = 2e6
"""Each host's share of the network and of its keepers' disks."""
_BACKUP_SHARE: Final = 0.1
"""The most that backups take of a stated upload."""


def prepare_failover(run: RunSpec) -> tuple[Table, str]:
    keys: Table = {"keepers": Commented(2, "backups per expert")}
    return keys, "from the experts' backups, of which each has two"


def _table(work: Workload) -> Table:
    if work.model is None:
        experts = _byte_experts(work)
    else:
        tokens = work.batch * work.sample_tokens / (work.members or 1)
        experts = _model_experts(work.model, tokens)
    recipe = recipe_name(pretrained=work.pretrained) if work.divides_work else None
    return {
        **experts,
        **host_keys(work.model, work.members or 1, work.upload_bytes_s),
        "recipe": Commented(recipe, "members divide the work, and end with one model"),
        "spares": Commented(True, "a further node joins only if the run then ends sooner"),
        "average_every": Commented(_AVERAGE_EVERY, "steps between averages of all but the experts"),
        "trunk_codec": Commented("e3m0", "those travel as 4-bit differences"),
    }


def _model_experts(model: HuggingFaceSpec, tokens: float) -> Table:
    """`tokens` are those of one member's step."""
    assert model.mixture is not None
    microbatches = Commented(2, "in flight: one computes while the others wait for experts")
    least = _NARROW_OVERLAP_FLOPS_MIN if model.width < _NARROW_WIDTH else _OVERLAP_FLOPS_MIN
    if tokens * token_flops(model) < least * model.layers:
        microbatches = Commented(1, "steps this small would lose time by overlapping")
    return {
        "grid": Commented([model.mixture.experts], "these three repeat the model's config"),
        "k": model.mixture.active,
        "hidden": expert_hidden(model),
        "activations": Commented("int8", 'half the traffic of "bfloat16"; "int4" halves it again'),
        "microbatches": microbatches,
        "keep_activations": Commented(True, "hosts with spare memory do not recompute them"),
    }


def _byte_experts(work: Workload) -> Table:
    """Two experts together are as wide as the dense model's feed-forward layer."""
    return {
        "grid": Commented([work.experts or _BYTE_EXPERTS], "experts per layer"),
        "k": Commented(2, "experts per byte"),
        "hidden": 2 * work.width,
        "expert_rate": Commented(0.4, "experts step once for each trainer"),
    }


def host_keys(model: HuggingFaceSpec | None, nodes: int, upload_bytes_s: float) -> Table:
    """Return the keys that depend on the number of hosts. An upload of 0 is not stated."""
    keys = {
        "nodes_to_start": Commented(
            nodes, "the experts are divided among them, and later among all"
        )
    }
    if model is None or model.mixture is None:
        return keys
    bytes_per_s = min(_BACKUP_BYTES_PER_S, _BACKUP_SHARE * (upload_bytes_s or math.inf))
    backup_s = _STATE_BYTES * model.mixture.parameters / nodes / bytes_per_s
    every_s = two_digits(min(3600.0, max(15.0, backup_s)))
    return keys | {
        "snapshot_every_s": Commented(every_s, "a failed host's experts lose this much training")
    }


def _compressed(run: RunSpec) -> RunSpec:
    """What 4-bit rows cost has been measured only in training from scratch."""
    spec = run.settings(MoeSpec)
    if not run.model.has_tokenizer or spec.recipe != recipe_name(pretrained=False):
        return run
    return replace(run, table=replace(spec, activations="int4"))


DEFAULT_TABLE: Final = ModeTable(
    _table, "each node hosts some of the experts, and trains a copy of the rest", _compressed
)
