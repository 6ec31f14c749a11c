"""The README's fine-tuning section. `transformers` measures the exports."""

import pytest

from tests.journeys.pages import commands
from tests.journeys.steps import edit_run_file, finish, stop, write_letters, write_model
from tests.validation import transformers_loss

pytestmark = [pytest.mark.process, pytest.mark.journey]


@pytest.mark.parametrize("split", [False, True], ids=["collective", "pipeline"])
def test_a_joiner_with_neither_model_nor_text_takes_the_model_home(machines, split):
    new, start, invite, join, export = commands("README.md", "Fine-tune a Hugging Face model")
    founder, joiner = machines
    letters, base = write_letters(founder), write_model(founder)
    founder.run(f"{new} --stages 2" if split else new)
    run_file = edit_run_file(founder, steps=35, peers_to_start=2)

    first = founder.start(start)
    first.expect("murmura invite")
    second = joiner.start(join, founder.run(invite).strip())
    reported = finish(first, second)
    joiner.run(export)
    live = (joiner.home / "tuned").rename(joiner.home / "live")
    stop(first, second)

    if split:
        refused = joiner.attempt(export)
        assert refused.returncode == 1
        assert "on other machines: stage/0" in refused.stderr
        export += f" --also {founder.home}/.local/state/murmura"
    joiner.run(export)
    tuned = joiner.home / "tuned"
    assert contents(tuned) == contents(live)
    assert transformers_loss(tuned, run_file, *letters) == pytest.approx(reported, abs=1e-3)
    assert reported < transformers_loss(base, run_file, *letters) - 0.05


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}
