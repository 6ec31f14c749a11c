"""Machines that a pipeline does not need at first: real daemons."""

import itertools
from collections import defaultdict
from dataclasses import replace
from unittest import mock

import pytest
import trio

from murmura.node.daemon.training.service import TrainingService
from murmura.swarm.pipeline import rearranging
from murmura.swarm.pipeline.audits.examining import Examiner, _NoVerdictError
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

TWO_STAGES = replace(KINDS["pipeline, spares"], speeds=(1.0,)).with_keys({"training.steps": 500})
RECUTTING = replace(
    TWO_STAGES,
    options="--model base --lora 2 --stages 2 --context 16 --batch 12",
    base={"num_hidden_layers": 6},
    layer_s=0.3,
).with_keys({"pipeline.auto_recut": "true", "pipeline.audits": None})


def section(node):
    return node.status().get("services", {}).get("pipeline", {})


def copied_step(node):
    return (section(node).get("copies") or {}).get("step") or 0


def stages(node):
    return len(section(node).get("members_by_stage", ()))


async def with_spare(world, kind, flags=""):
    run = Run(world, kind)
    owner, host = await run.start(a="", b="")
    await world.until(lambda: owner.step)
    await run.join(spare := world.node("c"), owner, flags)
    await world.until(lambda: spare.progress.role == "spare")
    return owner, host, spare


async def trains_on(world, node, seconds=900):
    step = node.step
    await world.until(lambda: node.step > step + 1, seconds)
    assert not world.errors


@pytest.mark.parametrize("lost", ["a", pytest.param("b", marks=pytest.mark.guard)])
def test_a_spare_replaces_a_killed_host_which_returns_as_a_spare(lost):
    async def scenario(world):
        owner, _, spare = await with_spare(world, TWO_STAGES, "--model a-files/first-base")
        assert sorted(row["role"] for row in section(owner)["members"]) == [
            "spare",
            "stage 0",
            "stage 1",
        ]
        await world.until(lambda: copied_step(spare))
        host = world.node(lost)
        role = host.progress.role
        await host.kill()
        await trains_on(world, spare)
        assert spare.progress.role == role
        host.start()
        await world.until(lambda: host.progress.role == "spare")
        await trains_on(world, host)

    play(scenario)


def test_a_second_spare_follows_the_rollback():
    async def scenario(world):
        owner, host, _ = await with_spare(world, TWO_STAGES)
        await Run(world, TWO_STAGES).join(world.node("d"), owner)
        await Run(world, TWO_STAGES).join(world.node("e"), owner)
        others = [world.node(name) for name in "cde"]
        await world.until(lambda: all(map(copied_step, others)))
        await world.until(lambda: owner.step > copied_step(owner) + 1)
        await host.kill()
        await world.until(lambda: owner.progress.warnings)
        for node in others:
            await trains_on(world, node)
        assert all(section(node)["member"] for node in others)

    play(scenario)


def test_a_faster_spare_replaces_a_host_without_losing_a_step():
    async def scenario(world):
        kind = replace(TWO_STAGES, speeds=(1.0, 0.2, 1.0))
        owner, slow, spare = await with_spare(world, kind)
        role = slow.progress.role
        await world.until(lambda: slow.progress.role == "spare")
        assert spare.progress.role == role
        await trains_on(world, slow)
        assert not owner.progress.warnings

    play(scenario)


def test_a_host_paces_a_spares_files_only_while_the_run_trains():
    async def scenario(world):
        owner, host, spare = await with_spare(world, TWO_STAGES)
        peers = {node: node.peer_id for node in (host, spare)}

        def is_paced(node=spare):
            rates = owner.participation.machine.rates
            return any(rates.file_wait_s(peers[node], 1 << 20) for _ in range(2))

        await world.until(is_paced)
        assert not is_paced(host)
        await spare.kill()
        await host.kill()
        await world.until(lambda: not is_paced(), 60)

    play(scenario)


def test_one_disturbed_link_test_does_not_decide_a_spares_rate():
    async def scenario(world):
        rates = defaultdict(lambda: itertools.cycle((1e6, 3e6, 1e6, 1e6)))

        async def time_upload(caller, peer):
            return next(rates[caller])

        mock.patch.object(rearranging, "time_upload", time_upload).start()
        *_, spare = await with_spare(world, TWO_STAGES)
        await trio.sleep(30)
        mode = spare.participation.machine.services.find(TrainingService)._mode
        assert mode._rearranging.offer.upload_bytes_s == 3e6

    play(scenario)


def test_a_spare_leaves_the_score_to_the_others():
    async def scenario(world):
        kind = KINDS["pipeline, preferences"].with_keys({"training.steps": 5})
        nodes = owner, _, spare = await with_spare(world, kind)
        await world.until(lambda: all(node.progress.finished for node in nodes))
        assert owner.progress.answers is not None
        assert spare.progress.answers is None
        assert spare.progress.held_out_loss == owner.progress.held_out_loss
        assert section(spare)["sample"] is None

    play(scenario)


def test_a_spare_audits_the_stages_that_no_host_can():
    async def scenario(world):
        prepare = Examiner._prepare

        async def fails_on_hosts(examiner, stage):
            if examiner._context.me != world.node("c").peer_id:
                raise _NoVerdictError("no-memory", "injected")
            await prepare(examiner, stage)

        mock.patch.object(Examiner, "_prepare", fails_on_hosts).start()
        *_, spare = await with_spare(world, TWO_STAGES)

        def has_passed(stage):
            return any(f"outcome=passed stage={stage}" in line for line in spare.log)

        await world.until(lambda: has_passed(0) and has_passed(1))

    play(scenario)


def test_a_late_member_does_not_take_the_loss_at_a_recut_for_the_initial_one():
    async def scenario(world):
        kind = TWO_STAGES.with_keys({"training.evaluate_every": 1})
        owner, _, late = await with_spare(world, kind)
        initial = section(owner)["initial_held_out_loss"]
        await owner.output("amend --recut --stages 3")
        await world.until(lambda: stages(late) == 3)
        await trains_on(world, late)
        assert section(owner)["initial_held_out_loss"] == initial is not None
        assert section(late)["initial_held_out_loss"] in (None, initial)

    play(scenario)


def test_the_validation_loss_stays_in_the_status_after_an_amendment():
    async def scenario(world):
        kind = TWO_STAGES.with_keys({"training.evaluate_every": 100})
        owner, _ = await Run(world, kind).start(a="", b="")
        await world.until(lambda: owner.step >= 2)
        loss = section(owner)["held_out_loss"]
        await owner.output("amend --steps 600")
        await world.until(lambda: owner.progress.steps == 600 and owner.step)
        assert section(owner)["held_out_loss"] == loss is not None

    play(scenario)


def test_a_spare_that_restarts_alone_names_the_command_that_continues_the_run():
    async def scenario(world):
        *_, spare = nodes = await with_spare(world, TWO_STAGES, "--model a-files/first-base")
        await world.until(lambda: copied_step(spare))
        for node in nodes:
            await node.kill()
        spare.start()
        await trio.sleep(60)
        assert "`murmura run --new-epoch`" in spare.progress.waiting_for
        await spare.stop()
        spare.start(f"{spare.line} --new-epoch")
        await Run(world, TWO_STAGES).join(world.node("d"), spare, "--model a-files/first-base")
        await world.until(lambda: spare.step)
        await trains_on(world, spare)

    play(scenario)


def test_a_node_that_chooses_its_stage_stays_a_replica():
    async def scenario(world):
        owner, _, replica = await Run(world, TWO_STAGES).start(a="", b="--stage 1", c="--stage 1")
        await world.until(lambda: owner.step > 8)
        assert section(replica)["members_by_stage"] == [1, 2]

    play(scenario)


def test_the_owners_node_adds_a_stage_for_a_friend_and_removes_it_again():
    async def scenario(world):
        owner, _, friend = await with_spare(world, RECUTTING)
        await world.until(lambda: friend.progress.role == "stage 2")
        await world.until(lambda: copied_step(owner) > owner.run.first_step)
        assert not owner.progress.warnings
        await friend.kill()
        await world.until(lambda: stages(owner) == 2)
        await trains_on(world, owner)

    play(scenario)


def test_the_stages_that_an_owner_has_chosen_stay():
    async def scenario(world):
        owner, _, friend = await with_spare(world, RECUTTING)
        await world.until(lambda: friend.progress.role == "stage 2")
        await trains_on(world, owner)
        await owner.output("amend --recut --stages 2")
        await world.until(lambda: stages(owner) == 2 and section(owner).get("recut"))
        assert "murmura amend --recut" in section(owner)["recut"]["text"]
        await trio.sleep(150)
        assert stages(owner) == 2

    play(scenario)
