"""Steps shared by all scenarios: start nodes with an invite, kill one, add one, export the models."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.cluster import ClusterT, Snapshot
from murmura.node.commands.demo.watching import Watch
from murmura.protocols.shown import counted

NODE_FLAGS: Final = ("--threads", "1", "--nice", "0")
"""One thread each, as the nodes share the machine. Nice 0, as the user is waiting for them."""
START_STILL_S: Final = 90.0
"""Starting several nodes at once is dominated by importing torch, which a slow disk prolongs."""
_EXPORT_S: Final = 60.0


def start_nodes(watch: Watch[Any], run_file: Path, count: int, *flags: str) -> str:
    """Start n1 with the run and `flags`, and the others with its invite. Return the invite."""
    watch.start("n1", "--run", str(run_file), *flags)
    invite = watch.invite("n1")
    for index in range(2, count + 1):
        watch.start(f"n{index}", "--join", invite)
    return invite


def until_all_train(watch: Watch[Any]) -> None:
    """Wait until every node has done a step."""
    watch.until(
        lambda cluster: all(snapshot.step for snapshot in cluster.up),
        what="every node to train",
        still_s=START_STILL_S,
    )


def kill_last(watch: Watch[Any], held: Callable[[Any], str]) -> Snapshot:
    """SIGKILL the most recently started node. `held` describes the work that it held."""
    victim: Snapshot = watch.look().up[-1]
    watch.screen.say(f"SIGKILL: node {victim.name} {held(victim)}")
    watch.kill(victim.name)
    return victim


def join_late(
    watch: Watch[ClusterT], name: str, joined: Callable[[ClusterT], Any], *, what: str
) -> ClusterT:
    """Start a new node with a serving node's invite, and poll until it has joined."""
    up = watch.look().up
    helper = next((snapshot for snapshot in up if snapshot.state == "serving"), up[0])
    watch.start(name, "--join", watch.ask(helper.name, "invite")["invite"], role="joins late")
    watch.screen.say(f"start: node {name}, with an invite from {helper.name}")
    return watch.until(joined, what=f"node {name} {what}", still_s=START_STILL_S)


def export_models(
    watch: Watch[Any], folder: Path, nodes: Sequence[Snapshot] | None = None
) -> dict[str, Path]:
    """Have these nodes, or all that are up, write their models; return the files by node."""
    models = {node.name: folder / f"{node.name}.safetensors" for node in nodes or watch.look().up}
    for name, path in models.items():
        watch.ask(name, "export", timeout_s=_EXPORT_S, path=str(path))
    watch.screen.say(f"exported: {counted(len(models), 'model')}")
    return models
