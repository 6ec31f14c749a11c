"""docs/performance.md, with CPU processes in place of GPUs, and the TRL examples."""

import json
import re
import shutil
import subprocess

import pytest
import torch
from safetensors.torch import load_file

from testkit.journeys.pages import commands
from testkit.journeys.steps import (
    edit_run_file,
    finish,
    stop,
    write_chat_model,
    write_letters,
    write_model,
)
from tests.journeys.machine import LOOPBACK

pytestmark = pytest.mark.process

PAGE = "docs/performance.md"
LOCAL = f" --listen {LOOPBACK}"


@pytest.fixture
def isolated():
    """A prefix that runs a command in one new network namespace: torchrun listens on all interfaces."""
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        pytest.skip("needs unshare, nsenter and ip")
    holding = "unshare", "-rn", "sh", "-c", "ip link set lo up && echo ready && exec cat"
    with subprocess.Popen(holding, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if holder.stdout.readline() != b"ready\n":
            pytest.skip("no network namespaces here")
        yield f"nsenter -t {holder.pid} -U -n --preserve-credentials "


def adapters_of(machines):
    return {(m.home / "adapter" / "adapter_model.safetensors").read_bytes() for m in machines}


@pytest.mark.journey
def test_a_daemon_with_two_devices_trains_with_an_ordinary_one(machines):
    join, status = commands(PAGE, "Several GPUs")
    write_letters(machines[0])
    machines[0].run("murmura new letters > run.toml")
    edit_run_file(machines[0], steps=40, peers_to_start=2)
    founder = machines[0].start("murmura run run.toml --public --share-text")
    join = join.replace("all", "cpu,cpu --stay --no-follow --no-service")
    joiner = machines[1].start(join, founder.invite())
    joiner.answer("Hours to train")
    finish(founder, joiner, tolerance=1e-5)  # two devices add up the validation loss differently
    for machine in machines:
        machine.run("murmura export model.safetensors")
    first, second = (load_file(machine.home / "model.safetensors") for machine in machines)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert machines[1].training()["steps_trained"] > 0
    assert "cpu,cpu" in machines[1].attempt(status).stdout
    stop(joiner, founder)


@pytest.mark.parametrize(
    "launcher",
    [
        "python -m torch.distributed.run --nproc-per-node 2",
        "python -m accelerate.commands.launch --multi_gpu --num_processes 2",
    ],
    ids=["torchrun", "accelerate"],
)
def test_two_ranks_and_one_process_end_with_one_adapter(machines, isolated, launcher):
    save, start, join = commands("docs/own-loop.md", "Scripts under torchrun")
    for index, (machine, name) in enumerate(zip(machines, ("mine", "theirs"), strict=True)):
        write_model(machine)
        write_letters(machine)[index].rename(machine.home / f"{name}.txt")
        machine.run(save)
    start = start.replace("torchrun --nproc-per-node 2", launcher)
    short = f" --steps 30 --context 32{LOCAL}"
    first = machines[0].start(isolated + start + short)
    second = machines[1].start(isolated + join + short, first.invite())
    assert [first.wait(), second.wait()] == [0, 0]
    assert first.text.count("other peers can join") == 1
    assert "differs in" not in first.text + second.text
    assert "no checkpoint" not in first.text + second.text
    assert len(adapters_of(machines)) == 1


def answer_loss(base, answer, adapter=None):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    turns = [{"role": "user", "content": "Hello 1"}, {"role": "assistant", "content": answer}]
    x = AutoTokenizer.from_pretrained(base).apply_chat_template(turns, return_tensors="pt")
    model = AutoModelForCausalLM.from_pretrained(base)
    model = PeftModel.from_pretrained(model, adapter) if adapter else model
    return model(x["input_ids"], labels=x["input_ids"]).loss.item()


def train_with_trl(machines, isolated, steps, file, row, options, length):
    """The founder has two ranks, and alone is told the length of the run."""
    pytest.importorskip("trl")
    save, start, join = steps
    for machine in machines:
        base = write_chat_model(machine)
        rows = (json.dumps({"prompt": f"Hello {n}", **row}) + "\n" for n in range(64))
        (machine.home / file).write_text("".join(rows))
        machine.run(save)
    start = start.replace("python", "python -m torch.distributed.run --nproc-per-node 2")
    first = machines[0].start(f"{isolated}{start}{options} --steps {length}{LOCAL}")
    second = machines[1].start(isolated + join + options + LOCAL, first.invite())
    assert [first.wait(), second.wait()] == [0, 0]
    assert len(adapters_of(machines)) == 1
    return base, machines[0].home / "adapter", second.text


def test_dpo_peers_end_with_one_adapter_that_prefers_the_chosen_answer(machines, isolated):
    steps = commands("docs/own-loop.md", "Preferences and rewards")[:3]
    row = {"chosen": "the apples are ripe", "rejected": "geese fly south"}
    options = " --rate 1e-2"
    base, adapter, _ = train_with_trl(machines, isolated, steps, "pairs.jsonl", row, options, 20)
    gains = {
        k: answer_loss(base, text) - answer_loss(base, text, adapter) for k, text in row.items()
    }
    assert gains["chosen"] > gains["rejected"] + 0.01


def share_of_sevens(base, adapter=None):
    """Return the share of sampled answers whose last number is 7."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer, model = (
        AutoTokenizer.from_pretrained(base),
        AutoModelForCausalLM.from_pretrained(base),
    )
    model = PeftModel.from_pretrained(model, adapter) if adapter else model
    turns = [{"role": "user", "content": "Hello 99"}]
    x = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt")
    torch.manual_seed(0)
    rows = model.generate(**x, do_sample=True, top_k=0, max_new_tokens=8, num_return_sequences=500)
    texts = tokenizer.batch_decode(rows[:, x["input_ids"].size(1) :], skip_special_tokens=True)
    return sum(re.findall(r"\d+", text)[-1:] == ["7"] for text in texts) / len(texts)


def test_grpo_peers_end_with_one_adapter_that_is_right_more_often(machines, isolated):
    steps = commands("docs/own-loop.md", "Preferences and rewards")[3:]
    row, options = {"answer": 7}, " --tokens 8 --batch 32 --rate 1e-2"
    base, adapter, text = train_with_trl(
        machines, isolated, steps, "prompts.jsonl", row, options, 120
    )
    assert "held-out reward" in text
    assert "final model" not in text
    assert share_of_sevens(base, adapter) > share_of_sevens(base) + 0.08
