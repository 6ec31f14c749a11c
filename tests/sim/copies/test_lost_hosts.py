"""Three hosts in a row never return, at moments and in ways that the seed draws."""

from __future__ import annotations

import pytest

from murmura.protocols.pipeline.copies import waiting
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.copies.holdings import Holdings
from murmura.protocols.pipeline.copies.rounds import INTERVAL_S, Rounds
from murmura.protocols.pipeline.recovery.restart import Restart
from tests.sim.copies.world import STEP_S, CopyWorld
from tests.sim.engine.checker import Checker
from tests.sim.restart.checkers import ByWordOnly, OldIsOver, OneHistory, VoteBeforeWord

SEEDS = range(30)


class EveryDiskIsEnough(Checker):
    promise = "a disk that had a complete copy keeps one"

    def __init__(self, world):
        super().__init__(world)
        self._had = set()

    def looked(self):
        has = {peer.name for peer in self.world.peers.values() if peer.disk.copied_step}
        assert has >= self._had, self.promise
        self._had = has


def wait(world, seconds):
    world.clock.run_until(world.clock.now_s + seconds)


def until(world, condition):
    limit_s = world.clock.now_s + 900
    while not condition():
        assert world.clock.now_s < limit_s, "the run is stuck:\n" + "\n".join(world.trace)
        wait(world, STEP_S)


def lose_a_host(world):
    rng = world.rng
    hosts = world.members_in(world.head)
    lost = hosts.pop(rng.randrange(len(hosts)))
    step = world.head.step
    lost_s = world.clock.now_s
    copied = max(host.disk.copied_step or 0 for host in hosts)
    how = rng.choice(("handover", "crash", "power loss"))
    world.log(f"{how}: {lost.name} at step {step}, with a copy of step {copied}")
    world.returned_s.clear()
    if how == "handover":
        lost.drain()
        until(world, lambda: lost.left)
    else:
        lost.gone()
    needs_operator = world.stages == 2 and (how == "power loss" or not world.goes_on_at(hosts[0]))
    for host in hosts if how == "power loss" or needs_operator else ():
        host.write_last()
        host.crash()
        host.new_epoch = needs_operator
        host.restart(keeps_state=True)
    wait(world, rng.choice((3, 3, 100)))
    assert not world.returned_s, "the run went back without a replacement"
    world.add_peer()
    until(world, lambda: world.head.commits_step and lost.peer_id not in world.head.view)

    resumed = world.head.step - 1
    assert resumed >= (step if how == "handover" else copied), "steps were lost needlessly"
    redo_s = (step - resumed) * STEP_S
    assert redo_s <= 3 * (INTERVAL_S + 2 * world.download_s), "the copy was too old"
    for returned_s in world.returned_s:
        assert returned_s - lost_s >= 0.98 * redo_s, "the run did not wait for the host"


def play(seed):
    world = CopyWorld(seed, (EveryDiskIsEnough, OneHistory, OldIsOver, VoteBeforeWord, ByWordOnly))
    world.begin()
    for _ in range(3):
        wait(world, world.rng.uniform(2, world.rng.choice((10, 150))))
        lose_a_host(world)
        until(world, lambda: all(p.disk.copied_step for p in world.members_in(world.head)))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
def test_the_run_survives_each_loss(seed):
    play(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "bug", "symptom"),
    [
        (Copies, "is_handed_over", True, "lost needlessly"),
        (Holdings, "complete", property(lambda self: self.available), "keeps one"),
        (Rounds, "_has_ended", lambda self, *_: not self.next_step, "too old"),
        (waiting.Waiting, "_is_ready", lambda *_: True, "without a replacement"),
        (
            waiting.Waiting,
            "is_over",
            property(lambda self: self.remaining_s is not None and self.is_replaced),
            "did not wait",
        ),
        (Restart, "_may_lack_stages", lambda *_: False, "stuck"),
    ],
)
def test_an_injected_bug_is_caught(monkeypatch, owner, name, bug, symptom):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=symptom):
        list(map(play, SEEDS))
