"""Whole nodes name a faulty expert host, and finish without its experts' faulty steps."""

from unittest import mock

import pytest

from murmura.moe.calls.samples import Samples
from testkit.attacks.experts import FAULTS, apply, inject
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("kind", "fault"), [("moe", "negated gradient"), ("moe, byte model", "30% noise")]
)
def test_status_names_a_faulty_host_and_the_others_finish(kind, fault):
    async def scenario(world):
        nodes = a, faulty, c = await Run(world, KINDS[kind]).start(a="", b="", c="")
        await world.until(lambda: a.step >= 8)
        server = faulty.mode._peer.server
        inject(server, FAULTS[fault])
        await world.until(lambda: not server.hosted, 3 * a.mode._spec.snapshot_every_s + 10)
        for node in (a, c):
            status = " ".join((await node.murmura("status")).stdout.split())
            assert f"b ({faulty.peer_id}): its experts return wrong results; it may host" in status
        assert "test its device" in " ".join(faulty.progress.warnings)
        await faulty.kill()
        faulty.start()
        await world.until(lambda: all(node.progress.finished for node in nodes))
        assert not faulty.mode._peer.server.hosted, "a restart does not end the exclusion"
        assert "continued from an older backup" in " ".join(a.progress.warnings)
        assert not world.errors

    play(scenario)


@pytest.mark.parametrize("kind", ["moe", "moe, byte model"])
def test_one_faulty_expert_is_found_by_a_backup_node_that_has_not_trained_with_it(kind):
    async def scenario(world):
        mock.patch.object(Samples, "wants", return_value=False).start()
        a, faulty, _ = await Run(world, KINDS[kind]).start(a="", b="", c="")
        await world.until(lambda: a.step >= 8)
        server = faulty.mode._peer.server
        apply(server.hosted[-1], FAULTS["skipped expert"])
        assert await world.within(3 * a.mode._spec.snapshot_every_s + 10, lambda: not server.hosted)

    play(scenario)


def test_a_faulty_host_does_not_train_on_while_the_others_lack_room():
    async def scenario(world):
        run = Run(world, KINDS["moe, full machines"])
        a, faulty, c = await run.start(a="", b="", c="")
        await world.until(lambda: a.step >= 6)
        inject(faulty.mode._peer.server, FAULTS["no backward pass"])
        await world.until(lambda: "another one must join" in str(a.progress.waiting_for), 60)
        trained = faulty.progress.samples_trained
        assert not await world.within(30, lambda: faulty.progress.samples_trained > trained)
        assert "found faulty" in faulty.progress.waiting_for
        assert "which were found faulty" in (await faulty.murmura("export spoiled", 90)).stderr
        await run.join(world.node("d"), a)
        await world.until(lambda: a.progress.finished and c.progress.finished, 300)
        assert not faulty.mode._peer.server.hosted

    play(scenario)


def test_an_accusation_that_is_open_at_the_end_marks_the_final_model_for_good():
    async def scenario(world):
        nodes = a, b, c = await Run(world, KINDS["moe"]).start(a="", b="", c="")
        await world.until(lambda: a.step >= a.run.training.steps - 4 if a.run else False)
        c.mode._placing.accusing.accuse(b.peer_id, b.mode._placing.core.uids[0])
        await world.until(lambda: all(node.progress.finished for node in nodes))
        for node in nodes:
            await node.kill()
        assert "was accused" in (await a.murmura("export stopped")).stderr
        assert ": final" in await a.output("checkpoints list")
        a.start()
        await world.until(lambda: a.progress.finished)
        assert "was accused" in (await a.murmura("export running")).stderr

    play(scenario)
