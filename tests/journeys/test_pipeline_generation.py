"""docs/pipelines.md: the `openai` client gets a tuned answer from the stages."""

import re

import pytest

from testkit.journeys.pages import blocks, commands, joining
from testkit.journeys.steps import edit_run_file, stop, write_chat_model

pytestmark = [pytest.mark.process, pytest.mark.journey]

PAGE = "docs/pipelines.md"
SECTION = "Chat through the stages"
ANSWERS = {"When do you open?": "At nine.", "Where is it?": "By the sea."}
STEPS = 60


def test_a_tuned_answer_from_a_model_that_no_process_holds(machines):
    new, start, serve, _ = commands(PAGE, SECTION)  # the contract of all modes tests drafts
    invite, join = joining()
    (program,) = blocks(PAGE, "python", SECTION)
    founder, joiner = machines
    base = write_chat_model(founder)
    rows = [f"{q}{'?' * n},{a}" for n in range(10) for q, a in ANSWERS.items()]
    (founder.home / "faq.csv").write_text("\n".join(["question,answer", *rows]))
    founder.run(f"{new} --all-weights --no-rehearse")  # a random model has nothing to adapt or keep
    run_file = edit_run_file(founder, steps=STEPS)
    # The default is for a pretrained model, and this one is random.
    text, found = re.subn(r"(?m)^lr = .*", "lr = 0.01", run_file.read_text())
    assert found == 1
    run_file.write_text(text)

    first = founder.start(start)
    first.expect("murmura invite")
    second = joiner.start(join, founder.run(invite).strip())
    for node in first, second:
        sample = node.until(lambda node=node: final_sample(node.machine), every_s=1.0)
        assert sample["text"] == ANSWERS[sample["prompt"].rstrip("?") + "?"]
    assert f"| {sample['text']} (step {STEPS})" in joiner.attempt("murmura status").stdout
    (base / "model.safetensors").unlink()
    before = [machine.training() for machine in machines]

    server = joiner.start(serve.replace(":8000", ":0"))
    program = program.replace("8000", server.expect(r"127\.0\.0\.1:(\d+)/v1")[1])
    asked = "".join(program.replace("When do you open?", question) for question in ANSWERS)
    assert joiner.run_python(asked) == "".join(f"{a}\nstep-{STEPS}\n" for a in ANSWERS.values())

    second.until(lambda: not any(m.training()["generation_sessions"] for m in machines))
    after = [machine.training() for machine in machines]
    assert [status["stage"] for status in after] == [0, 1]
    for earlier, later in zip(before, after, strict=True):
        assert later["generation_tokens"] > earlier["generation_tokens"]
    server.interrupt()
    stop(first, second)


def final_sample(machine):
    sample = machine.training().get("sample")
    return sample if sample and sample["step"] == STEPS else None
