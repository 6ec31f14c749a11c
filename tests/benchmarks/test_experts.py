"""The scorer of `benchmarks.experts`."""

import pytest
import torch

pytest.importorskip("peft", reason="the extra `huggingface` is not installed")

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from benchmarks.experts.texts import PROMPT, ROW, row_losses
from testkit.swarm.huggingface.families import write_family


@pytest.mark.slow
def test_each_row_is_scored_after_its_prompt_with_the_adapters_of_its_route(tmp_path):
    base, rows = write_family("smollm2", tmp_path / "base"), torch.randint(100, (2, ROW))
    labels, paths = rows.index_fill(1, torch.arange(PROMPT), -100), [tmp_path / n for n in "ab"]
    expected = torch.empty(2, 2)
    for index, path in enumerate(paths):
        config = LoraConfig(target_modules=["v_proj"], init_lora_weights=False)
        model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), config)
        model.save_pretrained(path)
        for row in range(2):
            expected[index, row] = model(rows[row, None], labels=labels[row, None]).loss.item()
    found = row_losses(str(base), rows, {"mixed": paths, "last": [paths[1]] * 2})
    torch.testing.assert_close(found, {"mixed": expected.diagonal(), "last": expected[1]})
