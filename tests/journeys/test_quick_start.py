"""The README's quick start: from a CSV file to a chat, with `train`, `join` and `chat` alone."""

import re

import pytest

from testkit.fakes import local_hub
from testkit.journeys.pages import commands
from testkit.journeys.steps import stop, write_chat_model, write_faq
from testkit.node.processes import REPOSITORY
from testkit.swarm.huggingface.families import write_family

pytestmark = pytest.mark.process

BAR = r"\[[#-]{12}\]"
LINES_MAX = 12


def start_both(machines, options, joining):
    _, train, _, join = commands("README.md", "Quick start")
    write_faq(machines[0])
    write_chat_model(machines[0])
    first = machines[0].start(f"{train} --teach skill --epochs 2 {options}")
    second = machines[1].start(f"{join} --no-service {joining}", first.invite())
    second.answer("Hours to train", "tonight")
    second.answer(r"must be hours like.*\nHours to train")
    assert re.search(r"Memory: about .* Download: [\d.]+ [kM]B", second.text)
    assert not list(machines[1].home.rglob("*.safetensors*"))
    second.answer("later runs")
    for terminal in (first, second):
        terminal.expect("murmura chat")
        before = re.split(BAR, terminal.text)[0]
        assert before.count("\n") <= LINES_MAX
        assert "Control page: http://127.0.0.1:" in before
        assert sum(bool(re.match(BAR, line)) for line in terminal.lines) <= 1
        final, untuned = terminal.expect(r"Validation loss: (\S+), from (\S+)\.\n").groups()
        assert float(final) < float(untuned)
    assert "50 of 51 rows used" in first.text
    assert "needs 2 machines" in first.text
    assert "Score: " in first.text
    return first, second


def answer_of(machine, command):
    chat = machine.start(f"{command} --temperature 0 --max-tokens 6")
    chat.answer("> ", "What is 2 + 2?")
    answer = chat.expect(r"(?s)2 \+ 2\?\n(.*?)\n(\(answered.*)?> ")[1]
    chat.answer("> ", "/exit")
    assert chat.wait() == 0
    return answer


@pytest.mark.journey
def test_two_machines_train_and_chat(machines):
    _, _, chat, _ = commands("README.md", "Quick start")
    owner, friend = machines
    first, second = start_both(machines, "--members 2", "")
    assert first.wait() == second.wait() == 0
    assert f"Try it: {chat}" in first.lines
    assert answer_of(owner, chat) == answer_of(friend, "murmura chat")
    log = next(owner.home.rglob("*.log")).read_text()
    assert "Example, with the learned tokens" in log
    assert first.invite() not in log


def test_the_first_command_writes_the_example(machines):
    write, *_ = commands("README.md", "Quick start")
    machines[0].run(write)
    written = (machines[0].home / "faq.csv").read_text()
    assert written == (REPOSITORY / "examples/faq.csv").read_text()


def test_two_stages_train_and_chat(machines):
    _, _, chat, _ = commands("README.md", "Quick start")
    owner, friend = machines
    first, second = start_both(machines, "--stages 2 --lora 4 --stay", "--stay")
    assert answer_of(owner, chat) == answer_of(friend, "murmura chat")
    stop(first, second)


def test_a_model_that_is_too_large_is_split_before_it_is_downloaded(machines, tmp_path):
    owner = machines[0]
    write_faq(owner)
    sizes = {"num_hidden_layers": 8, "hidden_size": 1024, "intermediate_size": 4096}
    folder = write_family("smollm2", tmp_path / "base", **sizes)
    train = f"murmura train faq.csv --model https://huggingface.co/{local_hub.MODEL}"
    with local_hub.serving(folder, local_hub.published_hashes(folder), "model") as hub:
        owner.environment |= hub.environ(owner.home / "hub")
        terminal = owner.start(f"{train} --teach skill --lora 2 --base-bits 32 --memory 1200MB")
        stages = int(terminal.expect(r"split into (\d) stages. Training needs \1 machines")[1])
        terminal.expect(f"waiting for {stages - 1} more machine")
        assert not list((owner.home / "hub").rglob("*.safetensors"))
        assert terminal.interrupt() == 1
        assert owner.start(terminal.command).invite() == terminal.invite()
