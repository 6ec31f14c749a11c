"""The tutorials for the Python API."""

import re

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import write_letters, write_model
from tests.journeys.machine import LOOPBACK, TIMEOUT_S

pytestmark = pytest.mark.process

LOCAL = f" --listen {LOOPBACK}"
UNTIL_STOPPED = f"{LOCAL} --seconds {TIMEOUT_S}"


def start_all(machine, first, *others):
    founder = machine.start(first)
    return [founder, *(machine.start(command, founder.invite()) for command in others)]


def best_accuracy(script):
    return max(map(float, re.findall(r"([\d.]+) %", script.text)), default=0.0)


@pytest.mark.journey
def test_attach_ends_with_one_model_beside_modules_that_have_our_old_names(machines):
    save, start, join = commands("docs/own-loop.md", "Try it on a CPU")
    machine = machines[0]
    for name in ("moe", "swarm", "node", "protocols"):
        (machine.home / f"{name}.py").write_text("raise SystemExit('the user module was imported')")
    machine.run(save)
    scripts = start_all(machine, f"{start} --steps 600{LOCAL}", join + LOCAL)
    assert [script.wait() for script in scripts] == [0, 0]
    assert len({script.expect(r"the model (\w{8})\n")[1] for script in scripts}) == 1
    assert best_accuracy(scripts[1]) > 80


@pytest.mark.journey
def test_trainers_end_with_one_adapter_that_has_learned(machines):
    save, start, join = commands("docs/own-loop.md", "Fine-tune with LoRA")
    for index, (machine, name) in enumerate(zip(machines, ("mine", "theirs"), strict=True)):
        base = write_model(machine)
        text = write_letters(machine)[index].rename(machine.home / f"{name}.txt")
        machine.run(save)
    short = f" --steps 150 --context 32{LOCAL}"
    first = machines[0].start(start + short)
    second = machines[1].start(join + short, first.invite())
    assert [first.wait(), second.wait()] == [0, 0]
    adapters = [machine.home / "adapter" for machine in machines]
    assert len({(a / "adapter_model.safetensors").read_bytes() for a in adapters}) == 1

    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    x = AutoTokenizer.from_pretrained(base)(text.read_text()[:200], return_tensors="pt").input_ids
    model = AutoModelForCausalLM.from_pretrained(base)
    before = model(x, labels=x).loss
    assert PeftModel.from_pretrained(model, adapters[1])(x, labels=x).loss < before - 0.01


def test_gossip_peers_learn_labels_that_they_never_see(machines):
    save, *starts = commands("docs/own-loop.md", "Try gossip")
    machines[0].run(save)
    scripts = start_all(machines[0], *(command + UNTIL_STOPPED for command in starts))
    assert scripts[0].until(lambda: min(map(best_accuracy, scripts)) > 60)  # alone: about 40


def test_diloco_peers_print_equal_hashes(machines):
    save, start, join = commands("docs/own-loop.md", "Try DiLoCo")
    machines[0].run(save)
    scripts = start_all(machines[0], start + UNTIL_STOPPED, join + UNTIL_STOPPED)

    def hashes_of_common_rounds():
        printed = (re.findall(r"(\w{8}) [\d.]+ % at step (\d+)\n", s.text) for s in scripts)
        one, other = ({step: digest for digest, step in lines} for lines in printed)
        return [(one[step], other[step]) for step in one if step in other]

    scripts[1].until(lambda: len(hashes_of_common_rounds()) >= 10)
    assert all(one == other for one, other in hashes_of_common_rounds())
    scripts[1].until(lambda: min(map(best_accuracy, scripts)) > 80)


def test_a_trainer_learns_with_remote_experts(machines):
    save_server, save_trainer, *starts = commands("docs/own-loop.md", "Try remote experts")
    machines[0].run(save_server)
    machines[0].run(save_trainer)
    *_, trainer = start_all(machines[0], *(command + LOCAL for command in starts))
    assert trainer.wait() == 0
    assert best_accuracy(trainer) > 80
