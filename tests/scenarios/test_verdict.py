"""A run's result is an earlier checkpoint only if that is better beyond the noise."""

import json
from pathlib import Path
from unittest import mock

import pytest
import trio

from murmura.node.daemon.completion.job import Job
from murmura.node.stored.exports.destination import exported_step
from murmura.swarm.collective import best_sync
from murmura.swarm.runtime.state.transfer import FetchError
from murmura.swarm.training.answers import general
from murmura.swarm.training.answers.stored import stored_overfitting
from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Kind, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

STEPS = 24
LETTERS = list("qzjxkvwy")


def use_misleading_rows(monkeypatch, held_out):
    """The held-out answers have the taught letters, in another order."""

    def write_data(run, node):
        for name, count, letters in ("train", 8, LETTERS), ("test", held_out, LETTERS[::-1]):
            rows = [{"question": f"{name} {n}?", "answer": "".join(letters)} for n in range(count)]
            write_rows(node.files / f"data/{name}.jsonl", rows)
        return node.files / "data"

    monkeypatch.setattr(Run, "write_data", write_data)
    monkeypatch.setattr(general, "expected_words", dict)


def fail_first_download(monkeypatch):
    failures = [FetchError("the connection was lost")]

    class Unreliable(best_sync.Fetch):
        async def run(self, *args, **kwargs):
            if failures:
                raise failures.pop()
            return await super().run(*args, **kwargs)

    monkeypatch.setattr(best_sync, "Fetch", Unreliable)


async def assert_one_result(owner, path, spec, loss):
    """Every command takes the model that `train` has saved, unless it is asked for the last."""
    saved, step = model_hash(path), exported_step(path, spec)
    for command in (f"export {path}", "export plain", "checkpoints export stored"):
        await owner.output(command)
        assert model_hash(Path(command.split()[-1])) == saved
    await owner.output("export one.gguf")
    assert exported_step(Path("one.gguf"), spec) == step
    scored = json.loads(await owner.output("eval --no-before --json"))
    assert scored["step"] == step
    (row,) = json.loads(await owner.output("runs --json"))["runs"]
    assert row["validation_loss"] == pytest.approx(loss, rel=0.03)
    assert f"step {step}" in (await owner.murmura("chat --max-tokens 2", stdin="Hello\n")).stderr
    await owner.output("export last --last")
    assert exported_step(Path("last"), spec) == STEPS


@pytest.mark.parametrize(
    ("mode", "held_out"),
    [
        pytest.param("collective", 6, marks=pytest.mark.guard),
        ("gossip", 6),
        ("pipeline", 6),
        ("collective", 1),
    ],
)
def test_an_overfitted_skill_is_saved_at_its_best_step(monkeypatch, mode, held_out):
    async def scenario(world):
        options = "--stages 2" if mode == "pipeline" else f"--mode {mode}"
        keys = {
            "training.steps": STEPS,
            "training.evaluate_every": 2,
            "training.evaluation_samples": 2,
        }
        kind = Kind(
            mode=mode,
            options=f"--model base --teach skill --batch 2 --lr 0.02 {options}",
            keys={**KINDS["pipeline"].keys, **keys},
            base={"num_hidden_layers": 2},
        )
        run, owner = Run(world, kind), world.node("a")
        owner.verb, path = "train", owner.files / "tuned"
        await run.train(owner, f"--export {path} --exit-when-done")
        await world.until(lambda: owner.run)
        spec = owner.run
        if mode != "collective":
            await run.join(world.node("b"), owner)
        await world.until(lambda: owner.exit_code == 0)
        found = stored_overfitting(owner.state_dir / "runs" / str(spec.run_id), spec)
        best, earlier, said = found.history.best, found.answers.earlier, owner.daemon.stdout
        assert (earlier.step, earlier.rows) == (best.step, held_out)
        assert earlier.loss.before == pytest.approx(best.loss, rel=0.03)
        step = best.step if held_out > 1 else STEPS
        assert exported_step(path, spec) == step
        loss = found.answers.at(step).held_out.loss.after
        assert loss == pytest.approx(found.history.loss_at(step), rel=0.03)
        assert (f"checkpoint, since step {step} " if held_out > 1 else "within the noise") in said
        assert "this score is rough" in said
        assert "--best" not in said
        assert "held-out rows right" in (path / "README.md").read_text()
        await assert_one_result(owner, path, spec, loss)
        owner.start()
        await world.until(lambda: owner.exit_code == 0)
        assert "has finished already" in owner.daemon.stdout

    use_misleading_rows(monkeypatch, held_out)
    play(scenario)


@pytest.mark.parametrize(
    ("mode", "absence"),
    [
        pytest.param("collective", "spare", marks=pytest.mark.guard),
        ("collective", "late"),
        ("collective", "late, restarted"),
        ("collective", "late, first download fails"),
        ("collective", "owner away"),
        ("pipeline", "spare"),
    ],
)
def test_a_member_that_missed_the_best_step_saves_the_same_result(monkeypatch, mode, absence):
    steps = 96
    kind = Kind(
        mode=mode,
        options="--model base --teach skill --batch 2 --lr 0.008"
        + " --stages 2" * (mode == "pipeline"),
        keys={
            "training.passes": None,
            "training.steps": steps,
            "training.evaluate_every": 2,
            "training.evaluation_samples": 2,
        },
        base={"num_hidden_layers": 2},
        layer_s=1.0,
        speeds=(1.0, 1 / 16 if (mode, absence) == ("collective", "spare") else 1.0),
    )

    async def scenario(world):
        run, (owner, friend) = Run(world, kind), map(world.node, "ab")
        owner.verb, friend.verb = "train", "join"
        await run.train(owner, "--export a-result --exit-when-done")
        if mode == "pipeline":
            await run.join(world.node("c"), owner)
        if absence != "owner away":
            await world.until(lambda: owner.step > steps // 2, 3000)
        await run.join(friend, owner, "--model a-files/first-base -o b-result --exit-when-done")
        if absence != "spare":
            await world.until(lambda: friend.progress.samples_trained)
        if absence == "late, restarted":
            await friend.stop()
            friend.start()
        if absence == "owner away":
            await owner.stop()
            await world.until(lambda: friend.is_resting, 3000)
            owner.start()
        spec = friend.run or owner.run
        await world.until(lambda: not (owner.is_running or friend.is_running), 3000)
        assert (owner.exit_code, friend.exit_code, world.errors) == (0, 0, [])
        assert exported_step(Path("a-result"), spec) < steps // 2
        assert model_hash(Path("a-result")) == model_hash(Path("b-result"))
        absent = owner if absence == "owner away" else friend
        assert mode == "pipeline" or any("best checkpoint fetched" in line for line in absent.log)
        await absent.output("export stored")
        assert model_hash(Path("stored")) == model_hash(Path("a-result"))

    use_misleading_rows(monkeypatch, held_out=6)
    if absence == "late, first download fails":
        fail_first_download(monkeypatch)
    play(scenario)


@pytest.mark.parametrize(
    ("mode", "is_interrupted"), [("collective", False), ("collective", True), ("pipeline", False)]
)
def test_the_model_is_saved_before_its_score(monkeypatch, mode, is_interrupted):
    may_score = trio.Event()
    save = Job._save

    async def save_and_wait(*arguments):
        await save(*arguments)
        await may_score.wait()

    def write_data(run, node):
        return write_rows(node.files / "faq.jsonl", faq(4))

    async def scenario(world):
        kind = Kind(
            mode=mode,
            options="--model base --lora 2 --no-rehearse --batch 2 --epochs 4"
            + " --stages 2" * (mode == "pipeline"),
            keys={},
            base={"num_hidden_layers": 2},
        )
        owner = world.node("a")
        owner.verb, path = "train", owner.files / "tuned"
        weights, card = path / "adapter_model.safetensors", path / "README.md"
        await (run := Run(world, kind)).train(owner, f"--export {path} --exit-when-done")
        if mode == "pipeline":
            await run.join(world.node("b"), owner)
        await world.until(lambda: owner.daemon and "Its score follows" in owner.daemon.stdout)
        assert exported_step(path, owner.run) == owner.run.training.steps
        assert "## Answers" not in card.read_text()
        if mode == "collective":
            assert owner.mode.detail()["sample"]["step"] < owner.run.training.steps
        saved, written = weights.read_bytes(), weights.stat().st_mtime_ns
        if is_interrupted:
            await owner.stop()
            assert "stopped before" in owner.daemon.stderr
            assert "was scored" in owner.daemon.stderr
            owner.start()
        may_score.set()
        await world.until(lambda: owner.exit_code == 0)
        assert "Score: " in owner.daemon.stdout
        assert "## Answers" in card.read_text()
        assert weights.read_bytes() == saved
        assert is_interrupted or weights.stat().st_mtime_ns == written
        with mock.patch("murmura.node.stored.exports.checkpoints.export_checkpoints", None):
            await owner.output("export copied")  # from the saved adapters, which needs no library
        assert Path("copied", weights.name).read_bytes() == saved
        assert Path("copied", card.name).read_text() == card.read_text()

    monkeypatch.setattr(Job, "_save", save_and_wait)
    monkeypatch.setattr(Run, "write_data", write_data)
    monkeypatch.setattr(general, "expected_words", dict)
    play(scenario)
