"""`murmura demo --mode collective --attackers 3`: 8 verified peers, some Byzantine, vs. honest only."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from murmura.node.demo import result
from murmura.node.demo.comparison_process import compared
from murmura.node.demo.plan import Plan, text_table, write_plan
from murmura.node.demo.result import Options, Result
from murmura.node.demo.scenarios.collective.attacker import HABITS
from murmura.node.demo.scenarios.collective.cluster import CollectiveCluster, view
from murmura.node.demo.screen import Screen
from murmura.node.demo.story import NODE_FLAGS, START_STILL_S, start_nodes, until_all_train
from murmura.node.demo.watching import Watch
from murmura.node.host.limits import processor
from murmura.swarm.system.readings import process_age_s

PEERS: Final = 8
STEPS: Final = 480
"""Steps per peer: sixty rounds. A peer that attacks from the start is caught in the first few."""
LOSS_RATIO_MAX: Final = 1.03
SECONDS_MAX: Final = 300.0
_TESTED: Final = "murmura.node.demo.scenarios.collective.tested_process"
_ATTACKER: Final = (sys.executable, "-P", "-m", "murmura.node.demo.scenarios.collective.attacker")


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures(result.Figures):
    """The demo's metrics. Losses are validation losses in nats per byte."""

    DERIVED: ClassVar[tuple[str, ...]] = ("loss_ratio_to_clean",)

    peers: int
    attackers: int
    attackers_banned: int
    """By every honest peer."""
    honest_banned: int
    """By any honest peer."""
    steps: int
    loss: float
    loss_clean: float
    """The loss of the run with only the honest peers."""

    @property
    def loss_ratio_to_clean(self) -> float:
        return self.loss / self.loss_clean


@dataclass(frozen=True, slots=True)
class _Swarm:
    """The outcome of one of the two runs."""

    model: Path
    banned: tuple[frozenset[str], ...]
    """The PeerIDs that each honest node has banned."""
    honest: frozenset[str]
    attackers: frozenset[str]
    failures: tuple[str, ...]


def run(options: Options, folder: Path, screen: Screen, *, model: Path) -> Result:
    """Run the scenario. Raises NodeError when it could not finish."""
    steps = options.steps or STEPS
    habits = [list(HABITS)[index % len(HABITS)] for index in range(options.attackers)]
    plan = _plan(folder / "run.toml", data=options.data, steps=steps, peers=PEERS)
    attacked = _train(plan, folder / "attacked", screen, habits, peers=PEERS)
    honest = PEERS - len(habits)
    plan = _plan(folder / "clean.toml", data=options.data, steps=steps, peers=honest)
    clean = _train(plan, folder / "clean", screen, (), peers=honest)
    found = compared(_TESTED, [plan.run_file, attacked.model, clean.model], folder, screen)
    shutil.copyfile(attacked.model, model)
    figures = Figures(
        peers=PEERS,
        attackers=len(habits),
        attackers_banned=len(frozenset.intersection(*attacked.banned) & attacked.attackers),
        honest_banned=len(frozenset().union(*attacked.banned) & attacked.honest),
        steps=plan.run.training.steps,
        loss=found["losses"][0],
        loss_clean=found["losses"][1],
        seconds=process_age_s(),
        **processor(),
    )
    broken = _broken_bounds(figures, shortened=options.steps is not None)
    return Result(
        figures=figures.to_json(),
        summary=_summary(figures),
        broken=(*attacked.failures, *clean.failures, *broken),
    )


def _plan(run_file: Path, *, data: str, steps: int, peers: int) -> Plan:
    """Write the run file. All peers start together, or the first few could be mostly Byzantine.

    Raises NodeError if the text does not exist.
    """
    table, _ = text_table(data)
    text = f"""\
name = "under attack"
mode = "collective"
seed = 1

{table}
[model]
kind = "byte-transformer"
layers = 1
width = 64
heads = 4
context = 64

[training]
batch = 4
steps = {steps}

[optimizer]
kind = "adamw"
lr = 3e-3
warmup_steps = 0

[collective]
local_steps = 8
aggregate = "clip"
peers_to_start = {peers}

[security]
verify = true
"""
    return write_plan(run_file, text, kill_at=steps, join_at=steps)


def _train(
    plan: Plan, folder: Path, screen: Screen, habits: Sequence[str], *, peers: int
) -> _Swarm:
    """Train to the last step with honest peers, and attackers with the given behaviours."""
    folder.mkdir()
    names = [f"n{number + 1}" for number in range(peers - len(habits))]
    with Watch(folder, screen, view(plan.run.training.steps), NODE_FLAGS) as watch:
        screen.say(f"start: {len(names)} honest peers, {len(habits)} Byzantine")
        invite = start_nodes(watch, plan.run_file, len(names), role="trains")
        for number, habit in enumerate(habits):
            name = f"a{number + 1}"
            command = (*_ATTACKER, habit)
            watch.start(name, "--join", invite, role=f"lies: {habit}", command=command)
        until_all_train(watch)

        def finished(cluster: CollectiveCluster) -> bool:
            return all(cluster.find(name).finished for name in names)

        cluster = watch.until(finished, what="the last average", still_s=START_STILL_S)
        ids = {snapshot.name: snapshot.peer_id for snapshot in cluster.up}
        banned = tuple(
            frozenset(ban["peer_id"] for ban in watch.ask(name, "bans")["bans"]) for name in names
        )
        screen.say(f"banned: {', '.join(str(len(peers)) for peers in banned)} by the honest peers")
        model = folder / "model.safetensors"
        watch.ask(names[0], "export", path=str(model))
        failures = tuple(watch.leave())
    honest = frozenset(ids.pop(name) for name in names)
    return _Swarm(model, banned, honest, frozenset(ids.values()), failures)


def _broken_bounds(figures: Figures, *, shortened: bool) -> Iterator[str]:
    if figures.honest_banned:
        yield f"{figures.honest_banned} honest peers are banned"
    if shortened:
        return
    if figures.attackers_banned < figures.attackers:
        yield f"{figures.attackers - figures.attackers_banned} attackers are not banned everywhere"
    if not figures.loss_ratio_to_clean <= LOSS_RATIO_MAX:
        yield (
            f"the validation loss is {figures.loss_ratio_to_clean:.3f} times that of the honest peers alone; at most {LOSS_RATIO_MAX:g} is"
            " allowed"
        )
    yield from figures.slow(SECONDS_MAX)


def _summary(figures: Figures) -> str:
    return "\n".join(
        [
            "",
            f"{'validation loss, nats per byte':<48}{figures.loss:>10.4f}",
            f"{'  the honest peers alone':<48}{figures.loss_clean:>10.4f}",
            "",
            f"{figures.attackers_banned} of {figures.attackers} attackers are banned by every honest peer, "
            f"and {figures.honest_banned} honest ones by any.",
            f"{figures.peers} peers, {figures.steps} steps, {figures.seconds:.0f} s on {figures.cores} cores ({figures.processor}).",
            "",
        ]
    )
