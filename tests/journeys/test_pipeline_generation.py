"""docs/pipelines.md: the `openai` client gets a tuned answer from the stages."""

import pytest

from testkit.journeys.pages import blocks, commands
from testkit.journeys.steps import stop, write_chat_model

pytestmark = [pytest.mark.process, pytest.mark.journey]

PAGE = "docs/pipelines.md"
SECTION = "Chat through the stages"
ANSWERS = {"When do you open?": "At nine.", "Where is it?": "By the sea."}
STEPS = 60


def test_a_tuned_answer_from_a_model_that_no_process_holds(machines):
    train, join, serve, _ = commands(PAGE, SECTION)  # the contract of all modes tests drafts
    (program,) = blocks(PAGE, "python", SECTION)
    founder, joiner = machines
    base = write_chat_model(founder)
    rows = [f"{q}{'?' * n},{a}" for n in range(10) for q, a in ANSWERS.items()]
    (founder.home / "faq.csv").write_text("\n".join(["question,answer", *rows]))
    # The defaults are for a pretrained model. This one is random, and has nothing to adapt or keep.
    first = founder.start(f"{train} --all-weights --no-rehearse --lr 0.01 --batch 4 --epochs 12")
    second = joiner.start(f"{join} --yes", first.invite())
    for node in first, second:
        sample = node.until_training(has_final_sample)["sample"]
        assert sample["text"] == ANSWERS[sample["prompt"].rstrip("?") + "?"]
    assert f"| {sample['text']} (step {STEPS})" in joiner.attempt("murmura status").stdout
    first.expect("Saved: ")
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


def has_final_sample(status):
    return (sample := status.get("sample")) and sample["step"] == STEPS
