"""Has the running node prepare a recut, and describes it to the owner."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

from murmura.node.errors import ConfigError
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.modes import info_of
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.amendments.weights import Daemon, store_by_hash
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import decode
from murmura.protocols.shown import counted, shown
from murmura.protocols.status.node import NodeStatus
from murmura.swarm.runtime.recutting import Gathered


def check_recuttable(run: RunSpec) -> None:
    """Raises ConfigError."""
    if not info_of(run.mode).stages(run):
        raise ConfigError(f"a run of mode {run.mode} has no stages to recut")
    if run.model.lora is None:
        raise ConfigError(
            "only a run with adapters can be recut, because each member downloads all trained state",
            "to continue with other stages, add the [start] table that `murmura checkpoints list`"
            " prints to a new run file",
        )


def capture_recut(store: Store, daemon: Daemon, permit: bytes, stages: int) -> tuple[Gathered, str]:
    """Store the run's state under its hash. Return the cut and that hash. Raises NodeError."""
    make_private_dir(store.files)
    with tempfile.TemporaryDirectory(dir=store.files) as scratch:
        path = Path(scratch, "state")
        answer = daemon("recut", permit=permit.hex(), stages=stages, path=str(path))
        gathered = decode(Gathered, unpack_untrusted(bytes.fromhex(answer["gathered"])))
        return gathered, store_by_hash(store, path) if gathered.step else ""


def describe(cut: Recut, daemon: Daemon) -> Iterator[str]:
    """Yield a line for each stage."""
    status: NodeStatus = daemon("status")
    names = status["network"]["names"] | {status["node"]["peer_id"]: "this node"}
    for stage, (layers, hosts) in enumerate(zip(cut.layers, cut.hosts, strict=True)):
        who = ", ".join(names.get(str(peer)) or peer.short for peer in hosts)
        yield shown(f"Stage {stage}: {counted(layers, 'layer')} on {who}")
