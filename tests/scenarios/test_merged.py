"""A run with `model.merged` trains adapters, and its result is a whole model."""

from pathlib import Path

import pytest
import torch

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

from transformers import AutoModelForCausalLM

from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.swarm.huggingface.families import write_family
from testkit.world.world import play

pytestmark = pytest.mark.slow


def logits(folder):
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    return model(torch.arange(3, 20)[None]).logits


@pytest.mark.parametrize("group", ["--members 2", "--stages 2"])
def test_every_export_is_whole_unless_adapters_are_requested(group, monkeypatch):
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")  # the simulation owns all threads

    async def scenario(world):
        owner, guest = world.node("a"), world.node("b")
        base = write_family("smollm2", owner.files / "base", num_hidden_layers=2)
        data = write_rows(owner.files / "questions.jsonl", faq(12))
        options = f"--lora 2 --teach skill --epochs 1 --lr 0.01 {group}"
        text = await owner.output(f"new {data} --model {base} {options}")
        Path("run.toml").write_text(text.replace("\ntied =", "\nmerged = true\ntied ="))
        owner.start("run.toml --export owned")
        guest.start(f"--join {await owner.invite()} --export joined")
        await world.until(lambda: all(Path(n, "README.md").exists() for n in ("owned", "joined")))
        await owner.output("export adapters --no-merged")
        await owner.output("export best --best")
        await owner.output("checkpoints export stored")
        await owner.output("checkpoints export stored-adapters --no-merged")

        whole = {file.parent.name for file in Path().glob("*/model.safetensors")}
        assert whole == {"owned", "joined", "best", "stored"}
        assert not torch.allclose(logits("adapters"), logits(base), atol=1e-2)
        for name in ("owned", "joined", "stored", "stored-adapters"):
            assert torch.allclose(logits(name), logits("adapters"), atol=1e-4)
        further = f"new {data} --model questions --lora 4 --state-dir {owner.state_dir}"
        assert "rank = 4" in await owner.output(further)

    play(scenario)
