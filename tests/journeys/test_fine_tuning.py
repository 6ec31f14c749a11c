"""docs/runs.md: fine-tuning from a run file. `transformers` measures the exports."""

import re

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import edit_run_file, finish, stop, write_chat_model, write_faq
from testkit.validation import answer_loss

pytestmark = pytest.mark.process

SECTION = "Start from a run file"


@pytest.mark.parametrize(
    "split", [pytest.param(False, marks=pytest.mark.journey), True], ids=["collective", "pipeline"]
)
def test_a_joiner_with_neither_model_nor_text_takes_the_model_home(machines, split):
    new, start, invite, join, export, evaluate = commands("docs/runs.md", SECTION)
    founder, joiner = machines
    faq, base = write_faq(founder), write_chat_model(founder)
    created = founder.attempt(f"{new} --teach skill" + " --stages 2 --all-weights" * split)
    assert created.returncode == 0, created.stderr
    check_report(created.stderr)
    run_file = edit_run_file(founder, steps=35, peers_to_start=2)
    # On so few validation rows, 8-bit activations move the loss by almost the tolerance below.
    run_file.write_text(
        run_file.read_text().replace('activations = "int8"', 'activations = "exact"')
    )

    first = founder.start(start)
    first.expect("murmura invite")
    second = joiner.start(join, founder.run(invite).strip())
    reported = finish(first, second)
    status = joiner.training()
    joiner.run(export)
    if not split:
        assert re.search(
            r"taught rows .* of 3 right.*\nheld-out rows", joiner.run(f"{evaluate} --limit 3")
        )
    live = (joiner.home / "tuned").rename(joiner.home / "live")
    stop(first, second)

    joiner.run(export)  # a pipeline's other stage comes from this machine's copies
    tuned = joiner.home / "tuned"
    assert contents(tuned) == contents(live)
    assert answer_loss(tuned, run_file, faq) == pytest.approx(reported, abs=1e-3)
    untuned = answer_loss(base, run_file, faq)
    assert status["initial_held_out_loss"] == pytest.approx(untuned, abs=1e-3)
    assert reported < untuned - 0.05

    joiner.run("murmura export best/ --best")
    best = answer_loss(joiner.home / "best", run_file, faq)
    listed = re.search(r"validation loss (\S+)  best", joiner.run("murmura checkpoints list"))
    assert float(listed[1]) == pytest.approx(best, abs=1e-3)
    assert status["best_held_out_loss"] == pytest.approx(best, abs=1e-3)
    assert best <= reported + 1e-3


def check_report(report):
    assert "50 of 51 rows used" in report
    assert re.search(r"1 of 51 rows left out: .*answer.*faq.csv, line 52", report)
    assert "Unused columns: ticket" in report
    assert re.search(r"\| \[\[The answer is \d+\.<\|im_end\|>\]\]", report)


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}
