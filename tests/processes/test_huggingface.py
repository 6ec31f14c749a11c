"""A model folder becomes a tuned one by the four commands of the manual, with a friend who has neither model nor text."""

from __future__ import annotations

from pathlib import Path

import pytest

from murmura.node.machine.control.local import stop_all
from testkit.node.processes import daemons, murmura
from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon
from testkit.swarm.huggingface.folders import make_folder, transformers, write_letters
from tests.processes.fine_tuning import trained

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    "flags", [(), ("--stages", "2", "--all-weights")], ids=["collective", "pipeline"]
)
def test_a_model_folder_is_tuned_with_a_friend_who_has_nothing(
    tmp_path: Path, flags: tuple[str, ...]
) -> None:
    model = make_folder(tmp_path / "model", tie_word_embeddings=True)
    letters = write_letters(tmp_path / "letters")
    new = murmura("new", str(letters), "--model", str(model), *flags, home=tmp_path)
    assert new.returncode == 0, new.stderr
    run_file = tmp_path / "run.toml"
    run_file.write_text(new.stdout)

    usual = ("--threads", "1", "--notices", "off")
    with daemons() as started:
        first = ForkedDaemon(tmp_path / "a", "--run", str(run_file), *usual)
        started.append(first)
        first.wait_ready()
        invite = first.ask("invite")["invite"]
        friend = ForkedDaemon(tmp_path / "b", "--join", invite, *usual)
        started.append(friend)
        friend.wait_ready()
        for node in started:
            node.wait_until(trained, PATIENCE_S)
        for _ in range(2):  # the second takes the place of the first
            exported = friend.command("export", str(tmp_path / "tuned"))
            assert exported.returncode == 0, exported.stderr
        assert set(stop_all(started).values()) == {0}

    before, tuned = (
        transformers.AutoModelForCausalLM.from_pretrained(folder).get_input_embeddings().weight
        for folder in (model, tmp_path / "tuned")
    )
    assert before.shape == tuned.shape
    assert not before.equal(tuned)
    written = murmura("generate", str(tmp_path / "tuned"), "Dear friend,", home=tmp_path)
    assert written.returncode == 0, written.stderr
    assert written.stdout.startswith("Dear friend,")
