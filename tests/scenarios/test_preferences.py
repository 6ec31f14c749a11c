"""Preferences follow instruction tuning on simulated machines, and plain `peft` checks the scores."""

import json
import random
import statistics
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

from transformers import AutoModelForCausalLM, AutoTokenizer

from testkit.swarm.data.corpus.runs import faq, pairs, write_rows
from testkit.swarm.huggingface.families import write_family
from testkit.world.world import play

pytestmark = pytest.mark.slow

ROWS = pairs(12)


@torch.no_grad()
def lead(folder):
    """Return the mean lead of the chosen answers. `transformers` loads adapters with `peft`."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    def loss(row, side):
        messages = [{"role": "user", "content": row["prompt"]}]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids
        answer = tokenizer.encode(row[side] + "<|im_end|>", add_special_tokens=False)
        logits = model(torch.tensor([prompt + answer[:-1]])).logits[0, -len(answer) :]
        return float(F.cross_entropy(logits, torch.tensor(answer), reduction="sum"))

    return statistics.fmean(loss(row, "rejected") - loss(row, "chosen") for row in ROWS)


def reported(result, key):
    splits = result["pairs"].values()
    return statistics.fmean([each[key] for each in splits], [each["asked"] for each in splits])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param("--lora 2", "--stages 2", marks=pytest.mark.guard),
        ("--lora 2", "--members 2"),
        ("--lora 2", "--members 2 --mode gossip"),
        ("", "--members 2"),
    ],
)
def test_a_stored_run_is_tuned_further_with_a_member_that_never_saw_it(first, second, monkeypatch):
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")  # the simulation owns all threads

    async def scenario(world):
        owner, guest = world.node("a"), world.node("b")
        owner.verb = "train"
        base = write_family("smollm2", owner.files / "base", num_hidden_layers=2)
        questions = write_rows(owner.files / "questions.jsonl", faq(12))
        options = f"--teach skill --epochs 1 --lr 0.01 {first} -o one --exit-when-done"
        owner.start(f"{questions} --model {base} {options}")
        await world.until(lambda: owner.exit_code == 0)

        data = write_rows(owner.files / "pairs.jsonl", ROWS)
        owner.start(f"{data} --model questions --lr 0.01 {second} -o two")
        guest.start(f"--join {await owner.invite()}")
        await world.until(lambda: owner.progress.answers and Path("two/README.md").exists())
        assert guest.step
        assert owner.progress.answers.pairs.improved
        assert "1. `questions`, step" in Path("two/README.md").read_text()

        before, after = lead("one"), lead("two")
        assert after > before + 0.2
        for model in ("", "two"):  # a running pipeline is evaluated through its stages
            result = json.loads(
                await owner.output(f"eval {model} --json --max-tokens 1 --limit 12")
            )
            assert reported(result, "lead_before") == pytest.approx(before, abs=0.05)
            assert reported(result, "lead") == pytest.approx(after, abs=0.05)
            assert result["general"]["asked"]

    play(scenario)


def test_gossip_refuses_no_honest_member_although_the_pairs_are_mostly_noise():
    rng = random.Random(0)

    def text(first, second):
        weights = [first] * 8 + [second] * 8
        return "".join(rng.choices("abcdefghijklmnop", weights, k=rng.randint(15, 45)))

    rows = [
        {"prompt": f"Q{n}?", "chosen": text(1.15, 1), "rejected": text(1, 1.15)} for n in range(500)
    ]

    async def scenario(world):
        owner, *guests = nodes = [world.node(name) for name in "abc"]
        owner.verb = "train"
        for node in nodes:
            node.layer_s = 0.2
        base = write_family(
            "smollm2", owner.files / "base", num_hidden_layers=2, initializer_range=0.1
        )
        data = write_rows(owner.files / "p.jsonl", rows)
        owner.start(
            f"{data} --model {base} --no-chat-template --members 3 --lr 0.005 --mode gossip"
        )
        for guest in guests:
            guest.start(f"--join {await owner.invite()}")
        await world.until(lambda: all(node.step for node in nodes))
        while not await world.within(2, lambda: owner.progress.answers):
            assert not any(node.status()["services"]["gossip"]["suspects"] for node in nodes)

    play(scenario)
