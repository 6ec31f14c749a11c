"""Divergence without NaN, from detection to recovery: whole nodes on the in-memory network."""

import math

import pytest
import trio

from murmura.moe.calls.server import ExpertServer
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.learning.divergence import HALTED
from murmura.swarm.pipeline.reduction.committing import Committing
from murmura.swarm.runtime.calls import Refusal
from testkit.node.collective_runs import finished, play, until
from testkit.node.losses import EXPLODED, collapse_at_high_rates, inject_loss
from testkit.node.owners import security_table
from testkit.node.short_runs import TABLES, export, measured_loss, start, write_run
from testkit.protocols.chains import OWNER
from tests.node.amended_runs import Run

pytestmark = [pytest.mark.trio, pytest.mark.slow]


def outcome(folder):
    """Run a node until it has finished or halted for a while, and return its status."""
    statuses = []

    async def script(world):
        _, service = await start(world, "one")
        await until(service, lambda s: s["finished"] or s["waiting_for"] == HALTED)
        await trio.sleep(3)
        statuses.append(service.status())
        await service.drain(4.0)

    play(folder, script)
    return statuses[0]


@pytest.mark.parametrize("steps", [8, 300])
@pytest.mark.parametrize("mode", TABLES)
def test_an_exploded_run_halts_also_after_a_restart(tmp_path, monkeypatch, capsys, mode, steps):
    write_run(tmp_path, mode, steps=steps)
    inject_loss(monkeypatch, EXPLODED)
    for _ in range(2):
        status = outcome(tmp_path)
        assert status["diverged"]
        assert not status["finished"]
        assert status["step"] < 20
    assert export(tmp_path, command=("checkpoints", "export")) == 0
    assert "training diverged" in capsys.readouterr().err


@pytest.mark.parametrize("mode", TABLES)
def test_a_spike_that_recovers_is_harmless(tmp_path, monkeypatch, mode):
    write_run(tmp_path, mode, steps=20)
    inject_loss(monkeypatch, EXPLODED, steps=range(3, 15))
    status = outcome(tmp_path)
    assert status["finished"]
    assert not status["problems"]


@pytest.mark.parametrize("mode", ["gossip", "pipeline"])
def test_a_model_that_the_last_step_ruins_is_not_finished(tmp_path, monkeypatch, mode):
    write_run(tmp_path, mode, steps=1, lr=1e4)
    collapse_at_high_rates(monkeypatch)
    assert "final validation loss is 5.545" in outcome(tmp_path)["problems"][0]
    assert not outcome(tmp_path)["finished"]


@pytest.mark.parametrize("steps", [8, 30])
@pytest.mark.parametrize(
    ("mode", "rewind"), [("collective", "best"), ("pipeline", "best"), ("gossip", None)]
)
def test_an_amendment_recovers_a_collapsed_run(tmp_path, monkeypatch, capsys, mode, rewind, steps):
    write_run(tmp_path, mode, steps=steps, lr=1e4)
    file = tmp_path / "run.toml"
    table = "\nouter_rate = 1.0\nouter_momentum = 0.0\n" if mode == "collective" else "\n"
    file.write_text(file.read_text() + table + security_table(OWNER.peer_id))
    run = Run(tmp_path, monkeypatch)
    run.spec = read_run_file(file)
    collapse_at_high_rates(monkeypatch)
    status = outcome(tmp_path)
    assert "every token equally" in status["problems"][0]
    assert "murmura amend" in status["problems"][0]
    assert status["best_step"] == 0

    run.amend(lr=1e-2, rewind=rewind, stopped=True)
    status = outcome(tmp_path)
    assert status["finished"]
    assert not status["problems"]
    assert export(tmp_path) == 0
    assert "training diverged" not in capsys.readouterr().err
    assert measured_loss(tmp_path) < math.log(256) - 0.3


@pytest.mark.parametrize("is_finite", [True, False])
def test_experts_that_overflow_halt_the_trainer(tmp_path, monkeypatch, is_finite):
    async def overflow(*arguments):
        raise Refusal("diverged", "the output is not finite")

    write_run(tmp_path, "moe", steps=2)
    if is_finite:
        monkeypatch.setattr("murmura.moe.trunk.layer.absurd", lambda sizes, _: range(len(sizes)))
    else:
        monkeypatch.setattr(ExpertServer, "forward", overflow)
    assert "NaN or infinity" in outcome(tmp_path)["problems"][0]


@pytest.mark.parametrize("is_false", [True, False])
def test_only_true_losses_halt_a_pipeline_after_a_replica_has_left(tmp_path, monkeypatch, is_false):
    write_run(tmp_path, "pipeline", steps=30)
    with (tmp_path / "run.toml").open("a") as file:
        file.write("\nreplicas_to_start = 2\n")
    contribution = Committing._contribution

    async def script(world):
        first, staying = await start(world, "one")

        async def reported(committing, asked):
            """Also from a replica that has had no microbatch in this step."""
            gradient, loss_sum = await contribution(committing, asked)
            is_sound = is_false and committing._reduction._me == first.peer_id
            return gradient, loss_sum if is_sound or asked.step == 1 else EXPLODED

        monkeypatch.setattr(Committing, "_contribution", reported)
        _, leaving = await start(world, "two", joins=first)
        step = (await until(staying, lambda s: s["waiting_for"] == HALTED))["step"]
        await leaving.drain(4.0)
        if is_false:
            assert not (await until(staying, finished))["problems"]
        else:
            status = await until(staying, lambda s: s["step"] > step and s["waiting_for"] == HALTED)
            assert status["step"] < 20

    play(tmp_path, script)


@pytest.mark.parametrize("mode", TABLES)
def test_an_export_after_divergence_takes_the_best_model(tmp_path, monkeypatch, capsys, mode):
    write_run(tmp_path, mode)
    file = tmp_path / "run.toml"
    file.write_text(file.read_text().replace("[training]", "[training]\nevaluate_every = 5"))
    inject_loss(monkeypatch, EXPLODED, steps=range(8, 100))
    has_best = mode != "moe"

    async def script(world):
        _, service = await start(world, "one")
        await until(service, lambda s: s["waiting_for"] == HALTED)
        if has_best:
            await until(service, lambda s: s["best_step"])
        assert ("--best" in str(await service.export(tmp_path / "live", {}))) == has_best
        await service.drain(4.0)

    play(tmp_path, script)
    assert export(tmp_path) == 0
    assert ("result is the better model" in capsys.readouterr().err) == has_best
    assert export(tmp_path, "--last", "--force") == 0
    assert ("--best" in capsys.readouterr().err) == has_best
    assert (export(tmp_path, "--best") == 0) == has_best
