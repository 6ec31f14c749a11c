"""The best model and the overfitting warning: whole nodes on the in-memory network."""

import json

import pytest

from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.cli.render import status_lines
from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.monitoring.terminal import end_lines
from murmura.node.errors import NodeError
from testkit.node.collective_runs import finished, play, until
from testkit.node.losses import collapse_at_high_rates
from testkit.node.runs import sha256_of_text
from testkit.node.short_runs import (
    assert_equals_live,
    export,
    finish,
    measured_loss,
    start,
    write_run,
)

pytestmark = pytest.mark.trio

STEPS = 30
ADVICE = "murmura export --best"


def write_overfitting_run(folder, mode, nodes):
    """The validation text has the letters of the training text, in another order."""
    write_run(folder, mode, nodes=nodes, steps=STEPS, lr=3e-2)
    run, old_hash = folder / "run.toml", sha256_of_text(folder)
    (folder / "text.txt").write_text("abcdefgh" * 950 + "hgfedcba" * 50)
    text = run.read_text().replace(old_hash, sha256_of_text(folder))
    text = text.replace("[data]", "[data]\nheld_out = 0.05")
    text = text.replace(
        "local_steps = 5", "local_steps = 3\nouter_rate = 1.0\nouter_momentum = 0.0"
    )
    run.write_text(
        text.replace("[training]", "[training]\nevaluate_every = 2\nevaluation_samples = 4")
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("mode", "nodes"), [("collective", 1), ("collective", 2), ("gossip", 1), ("pipeline", 2)]
)
def test_an_overfitting_run_warns_and_keeps_its_best_model(tmp_path, capsys, mode, nodes):
    write_overfitting_run(tmp_path, mode, nodes)
    status = {}

    async def script(world):
        node, service = await start(world, "one")
        if nodes == 2:
            other, peer = await start(world, "two", joins=node)
            await until(peer, finished)
            await other.checkpoints.save_best()
        status.update(await until(service, finished))
        assert not status["problems"]
        assert ADVICE in end_lines(service.progress(), "run", 1.0, None)
        report = build_status(node, now_unix_s=0.0) | {"services": {mode: status}}
        assert ADVICE in "".join(status_lines(report))
        assert ADVICE in str((await service.export(tmp_path / "last", {}))["warnings"])
        assert (await service.export(tmp_path / "live", {"best": True}))["warnings"] == []

    play(tmp_path, script)
    best = status["best_held_out_loss"]
    assert 0 < status["best_step"] < STEPS
    assert best < status["initial_held_out_loss"]
    also = []
    if mode == "pipeline":
        assert export(tmp_path, "--best") == 1
        assert "on other machines: stage/1" in capsys.readouterr().err
        also = ["--also", str(tmp_path / "two")]
    else:
        assert status["training_seconds"] > 0
    assert export(tmp_path, "--best", *also) == 0
    assert (tmp_path / "offline").read_bytes() == (tmp_path / "live").read_bytes()
    assert measured_loss(tmp_path) == pytest.approx(best, abs=1e-4)
    assert export(tmp_path, *also) == 0
    assert (tmp_path / "offline").read_bytes() == (tmp_path / "live").read_bytes()
    assert export(tmp_path, "--last", *also) == 0
    assert ADVICE in capsys.readouterr().err
    assert cli(["checkpoints", "list", "--json", "--state-dir", str(tmp_path / "one")]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert [row["validation_loss"] for row in listed["best"] if row["best"]] == [best]
    assert all(row["validation_loss"] for row in listed["checkpoints"])

    play(tmp_path, script)  # after a restart
    assert measured_loss(tmp_path) > status["best_held_out_loss"] == best


def test_the_final_model_of_a_pipeline_can_be_the_best(tmp_path):
    finish(tmp_path, "pipeline")
    assert export(tmp_path, "--best", command=("checkpoints", "export")) == 0
    assert_equals_live(tmp_path)


def test_a_damaged_best_model_is_reported_and_the_previous_one_exported(tmp_path, capsys):
    finish(tmp_path, "gossip")
    max(tmp_path.glob("one/runs/*/checkpoints/best/*/*.safetensors")).write_bytes(b"")
    assert cli(["checkpoints", "verify", "--state-dir", str(tmp_path / "one")]) == 1
    assert export(tmp_path, "--best") == 0
    assert "incomplete or damaged" in capsys.readouterr().err


def test_the_best_model_of_a_diverged_run_is_the_untrained_one(tmp_path, capsys, monkeypatch):
    write_run(tmp_path, "collective", steps=300, lr=1e4)
    with (tmp_path / "run.toml").open("a") as file:  # the outer step then keeps the collapse
        file.write("\nouter_rate = 1.0\nouter_momentum = 0.0\n")
    collapse_at_high_rates(monkeypatch)

    async def script(world):
        _, service = await start(world, "one")
        await until(service, lambda status: "halted" in str(status["problems"]))
        assert "untrained" in str(await service.export(tmp_path / "live", {"best": True}))
        with pytest.raises(NodeError, match="only Hugging Face models"):
            await service.export(tmp_path / "live", {"dtype": "float16"})
        await service.drain(4.0)

    play(tmp_path, script)
    export(tmp_path)
    assert "training diverged" in capsys.readouterr().err
    assert export(tmp_path, "--best", "--dtype", "float32") == 0
    assert "untrained one of step 0" in capsys.readouterr().err
    assert export(tmp_path, "--best", "--dtype", "bfloat16") == 1


def test_a_moe_run_has_no_best_model(tmp_path, capsys):
    finish(tmp_path, "moe")
    assert export(tmp_path, "--best") == 1
    assert "--best is not supported in moe runs: hosts keep no" in capsys.readouterr().err
