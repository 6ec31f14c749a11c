"""docs/fine-tuning.md: the trial. `transformers` and `peft` measure the exports."""

import pytest

from testkit.journeys.pages import blocks, commands
from testkit.journeys.steps import finish, kept_run_file, stop, watch, write_letters, write_model
from testkit.validation import transformers_loss

pytestmark = pytest.mark.process

PAGE = "docs/fine-tuning.md"


def test_adapters_and_the_merged_model_have_the_reported_loss(machines):
    train, status, live_status, halt, generate, export_merged = commands(PAGE, "Try it on a CPU")
    *_, join = commands("README.md", "Quick start")
    founder, joiner = machines
    letters, base = write_letters(founder), write_model(founder)
    train += " --members 2 --epochs 20 --stay"  # a tiny model needs more steps

    first = founder.start(train)
    second = joiner.start(f"{join} --yes --stay", first.invite())
    second.reaches("held_out_loss")
    founder.run(halt)
    assert first.wait() == 1  # the model is not saved yet
    assert "validation loss" in joiner.attempt(status).stdout
    watch(joiner, live_status)

    finish(second)  # the founder returns after the end
    first = founder.start(train)
    reported = finish(first, second)
    first.expect("Saved: ")
    # The joiner has not restarted since it received the run, which names no local path.
    assert "--merged" in joiner.attempt("murmura export adapters/").stderr
    assert "received from peers" in (joiner.home / "adapters/README.md").read_text()
    assert len({file.stat().st_mode for file in (joiner.home / "adapters").iterdir()}) == 1
    stop(first, second)

    run_file = kept_run_file(founder)
    joiner.run(export_merged)
    for model in (founder.home / "tuned", joiner.home / "merged"):
        assert transformers_loss(model, run_file, *letters) == pytest.approx(reported, abs=1e-3)
    assert reported < transformers_loss(base, run_file, *letters) - 0.2
    (program,) = blocks(PAGE, "python")
    for written in (founder.run(generate), founder.run_python(program)):
        assert written.startswith("Dear friend,")
