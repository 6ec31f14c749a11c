"""Members that return in any order, with the real mode and checkpoints, in virtual time."""

import itertools
import shutil
from dataclasses import replace
from unittest import mock

import pytest
import torch
import trio
from click.testing import CliRunner
from safetensors.torch import load_file

from murmura.node.commands.cli.commands import checkpoints
from murmura.node.stored.amendments.weights import capture
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.runtime.state.start import parameters_file
from tests.swarm.bare_modes.runs import STEPS, setting_of
from tests.swarm.bare_modes.volunteer import Volunteer, in_world

guard = pytest.mark.slow, pytest.mark.guard


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return tmp_path_factory.mktemp("texts")


async def until(condition, seconds=3000):
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 - the peers have no such event
            await trio.sleep(1)


def start(world, *numbers):
    volunteers = [Volunteer(world, number, Cost(0.5)) for number in numbers]
    for volunteer in volunteers:
        volunteer.start()
    return volunteers


def finished(*volunteers):
    return all(volunteer.mode.progress().finished for volunteer in volunteers)


def parameters(volunteer):
    return volunteer.replica.outer.parameters.clone()


def warnings(volunteer):
    return " ".join(volunteer.mode.progress().warnings)


async def together(world, step=16):
    a, b, c = start(world, 0, 1, 2)
    await until(lambda: a.version >= step and len(a.replica.histories[0].members) == 3)
    return a, b, c


async def outrun(a, b, c, *, until_step=STEPS):
    """a trains on alone and leaves. Then b and c return, and have a round without it."""
    await b.stop()
    await c.stop()
    await until(lambda: finished(a) if until_step == STEPS else a.version >= until_step)
    model = parameters(a)
    await a.stop()
    await return_together(b, c)
    return model


async def return_together(b, c):
    b.start()
    c.start()
    await until(lambda: b.replica and b.mode.detail().get("group") == 2)


def falsify(volunteer, change):
    """The volunteer starts with a state that `change` has tampered with."""
    volunteer.start()
    resume = volunteer.mode._resume

    async def tampered(replica, resources):
        await resume(replica, resources)
        change(replica)
        return True

    volunteer.mode._resume = tampered


@pytest.mark.parametrize(
    "kind",
    ["shared", *(pytest.param(k, marks=guard) for k in ("own data", "fragments", "reserve"))],
)
def test_two_stale_members_adopt_the_model_that_a_third_has_finished(files, kind):
    async def script(world):
        a, b = start(world, 0, 1)
        if kind == "reserve":  # in a race for two seats, a might never become a member
            await until(lambda: b.replica and b.mode.detail().get("group") == 2)
        (c,) = start(world, 2)
        await until(lambda: min(a.version, max(b.version, c.version)) >= 16)
        model = await outrun(a, b, c)
        a.start()
        await until(lambda: finished(a, b, c), seconds=120)
        assert all(torch.equal(parameters(volunteer), model) for volunteer in (a, b, c))
        assert not a.mode.detail()["adoptions"]

    in_world(setting_of(kind, 1, files), script)


def is_open_to_strangers(volunteer):
    return volunteer.replica.ancestry.knows(member_name(PeerID(b"a stranger")))


def test_members_that_start_while_the_founder_loads_do_not_stay_open_to_strangers(files):
    async def script(world):
        a, b, c = start(world, 0, 1, 2)
        resume = a.mode._resume

        async def resume_slowly(replica, resources):
            await trio.sleep(2)
            return await resume(replica, resources)

        a.mode._resume = resume_slowly
        await until(lambda: b.replica and is_open_to_strangers(b))
        await until(lambda: a.version >= 16 and len(a.replica.histories[0].members) == 3)
        await trio.sleep(5)
        assert not any(map(is_open_to_strangers, (a, b, c)))

    in_world(setting_of("shared", 3, files), script)


def test_members_that_started_in_ignorance_adopt_the_model_of_the_real_run(files):
    async def script(world):
        (a,) = start(world, 0)
        await until(lambda: a.version >= 64)
        await a.stop()
        await trio.sleep(300)  # the DHT forgets that training has begun
        b, c = start(world, 1, 2)
        await until(lambda: b.replica and b.mode.detail().get("group") == 2)
        await b.stop()
        await c.stop()
        await return_together(b, c)
        assert all(map(is_open_to_strangers, (b, c)))
        a.start()
        await until(lambda: min(a.version, b.version, c.version) >= 64, seconds=60)
        assert not any(map(is_open_to_strangers, (a, b, c)))

    in_world(setting_of("shared", 1, files), script)


@pytest.mark.slow
@pytest.mark.parametrize("stale", [pytest.param(2, marks=pytest.mark.guard), 1])
def test_a_model_prevails_that_is_worse_on_the_shard_that_stale_members_are_reading(files, stale):
    async def script(world):
        a, *others = start(world, *range(1 + stale))
        await until(lambda: min(each.version for each in (a, *others)) >= 16)
        for each in others:
            await each.stop()
        await until(lambda: finished(a))
        model = parameters(a)
        await a.stop()
        for each in others:
            each.start()
        await until(lambda: all(each.progress().samples_trained for each in others))
        # On the rows in memory, the stale model seems far better to both sides.
        with mock.patch.object(Scorer, "losses", lambda scorer, *_, **__: narrow(a, scorer)):
            a.start()
            await until(lambda: finished(a, *others), seconds=150)
        assert all(torch.equal(parameters(each), model) for each in (a, *others))

    def narrow(further, scorer):
        return (9.0, 1.0) if scorer._outer is further.replica.outer else (1.0, 9.0)

    in_world(setting_of("sharded", 1, files), script)


def claim_the_end(replica):
    history = replica.histories[0]
    plan = replace(history.plan, version=STEPS)
    replica.histories = [replace(history, version=STEPS, hashes=(b"x" * 16,), plan=plan)]


def ruin(replica):
    replica.outer.parameters.normal_(std=0.1, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("fault", ["false version", pytest.param("ruined", marks=guard)])
@pytest.mark.parametrize("kind", ["shared", pytest.param("sharded", marks=pytest.mark.slow)])
def test_a_false_version_or_a_ruined_model_gets_nowhere(files, kind, fault):
    async def script(world):
        a, b, c = await together(world)
        if fault == "ruined":
            await outrun(a, b, c)
        else:
            await a.stop()
        falsify(a, ruin if fault == "ruined" else claim_the_end)
        await until(lambda: a.replica and a.mode.detail().get("adoptions"), seconds=120)
        assert max(a.version, b.version, c.version) < STEPS / 2
        assert not finished(a)
        await until(lambda: len(b.replica.histories[0].members) == 3, seconds=300)

    in_world(setting_of(kind, 2, files), script)


@pytest.mark.parametrize(
    ("kind", "remedy"),
    [
        *(pytest.param(k, "a member returns", marks=guard) for k in ("shared", "own data")),
        pytest.param("shared", "join again", marks=pytest.mark.slow),
    ],
)
def test_a_stranger_is_neither_followed_nor_waited_for_nor_moved_back(files, kind, remedy):
    async def script(world):
        a, b, c = await together(world)
        await b.stop()
        await c.stop()
        (stranger,) = start(world, 3)
        await until(lambda: finished(a, stranger))
        await a.stop()
        await stranger.stop()
        await return_together(b, c)
        stranger.start()
        await until(lambda: "the run is split" in warnings(b), seconds=120)
        version = b.version
        await trio.sleep(100)
        assert version + 24 <= b.version < STEPS, "b and c train at their full speed"
        assert stranger.version == STEPS
        assert "the run is split" in warnings(stranger)
        if remedy == "a member returns":
            a.start()  # it vouches for that model by holding it
        else:
            for each in (b, c):
                await each.stop()
                shutil.rmtree(each.store.folder / "checkpoints")
            b.start()
            c.start()
        await until(lambda: finished(*(v for v in (a, b, c) if v.is_online)), seconds=120)
        assert torch.equal(parameters(b), parameters(stranger))

    in_world(setting_of(kind, 3, files), script)


@pytest.mark.slow
@pytest.mark.guard
def test_in_a_verified_run_the_majority_prevails_and_the_work_left_behind_is_kept(files, tmp_path):
    setting = setting_of("shared", 4, files)
    run = replace(
        setting.run,
        table=CollectiveSpec(local_steps=4, aggregate="clip", peers_to_start=1),
        security=replace(setting.run.security, verify=True),
    )

    async def script(world):
        a, b, c = await together(world, step=8)
        parted_at = b.version
        model = await outrun(a, b, c, until_step=48)
        a.start()
        switched = a.mode._context.contributions.switch_lineage = mock.Mock()
        await until(lambda: a.replica and a.mode.detail().get("adoptions"), seconds=120)
        switched.assert_called_once_with(parted_at=parted_at, step=a.version)
        (row,) = a.mode.detail()["abandoned"]
        assert a.mode.progress().held_out_loss is None, "it was that of the abandoned model"
        assert (row["step"], row["steps"]) == (48, 48 - parted_at)
        assert f"left {row['steps']} steps of training behind at step 48" in warnings(a)
        await trio.sleep(5)
        await a.kill()
        a.start()
        await until(lambda: a.replica and a.mode.detail().get("abandoned"))
        assert a.version < 48, "it resumes from the adopted state"
        assert "`murmura amend --rewind 48`" in warnings(a)

        views = a.replica.learner.hosted.layout.views(model)
        step, sha256 = capture(a.store, None, 48)
        rewound = load_file(parameters_file(a.store.folder, sha256))
        assert step == 48
        torch.testing.assert_close(rewound, dict(views), rtol=0, atol=0)

        state = tmp_path / "state"
        (state / "runs").mkdir(parents=True)
        (state / "runs" / a.store.folder.name).symlink_to(a.store.folder)
        (a.store.folder / "run.msgpack").write_bytes(run.canonical_bytes())
        assert "abandoned" in murmura("list", "--state-dir", state)
        murmura("export", tmp_path / "left.safetensors", "--abandoned", "--state-dir", state)
        refused = murmura("export", tmp_path / "x", "--step", 48, "--state-dir", state, fails=True)
        assert "left behind" in refused
        exported = load_file(tmp_path / "left.safetensors")
        torch.testing.assert_close(exported, dict(views), rtol=0, atol=0)

    in_world(replace(setting, run=run), script)


def murmura(*words, fails=False):
    result = CliRunner().invoke(checkpoints.command, list(map(str, words)))
    assert bool(result.exit_code) == fails, result.exception
    return str(result.exception) if fails else result.output


@pytest.mark.parametrize(
    ("kind", "step"),
    [("shared", STEPS - 8), *(pytest.param(k, 16, marks=guard) for k in ("own data", "lion"))],
)
def test_a_member_whose_bits_differ_repairs_them(files, kind, step):
    async def script(world):
        a, b, c = await together(world, step)
        a.replica.outer.parameters[7] *= 1 + 2**-10
        await until(lambda: finished(a, b, c) and a.mode.detail()["repairs"])
        await trio.sleep(30)
        assert [each.mode.detail()["repairs"] for each in (a, b, c)] == [1, 0, 0]
        await a.kill()
        a.start()
        await until(lambda: a.replica)
        assert torch.equal(parameters(a), parameters(b)), "its checkpoint is repaired too"

    in_world(setting_of(kind, 5, files), script)


@pytest.mark.parametrize("after_s", [0.0, 3.0, 6.0])
@pytest.mark.sampled
def test_members_with_their_own_data_do_not_wait_out_a_joiner(files, after_s):
    """A round takes 8 s, and waits 20 s for a member that does not come."""

    async def script(world):
        a, _ = start(world, 0, 1)
        await until(lambda: a.version >= 8)
        await trio.sleep(after_s)
        start(world, 2)
        times = [trio.current_time()]
        for version in range(a.version + 4, a.version + 20, 4):
            await until(lambda version=version: a.version >= version)
            times.append(trio.current_time())
        assert max(later - earlier for earlier, later in itertools.pairwise(times)) < 20
        assert len(a.replica.histories[0].members) == 3

    in_world(setting_of("own data", 6, files), script)
