"""LoRA targets that were edited in a run file."""

import pytest

from murmura.node.errors import ConfigError
from murmura.node.stored.run_file.reading import check_data
from murmura.swarm.inputs.huggingface.opening import stage_outline
from murmura.swarm.inputs.models.footprint import trained_parameters, whole
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.current import write_current
from testkit.swarm.huggingface.families import write_family


def check(folder, targets, stages):
    data, model = write_rows(folder / "faq.jsonl", faq(12)), write_family("smollm2", folder / "m")
    return check_data(new(data, model, {"targets": targets}, rank=2, stages=stages), "")


@pytest.mark.parametrize(
    ("targets", "stages", "problem"),
    [
        (["query"], 0, "'query' matches no layer.*q_proj"),
        (["q_proj", "vproj"], 0, "'vproj' matches no layer"),
        (["lm_head"], 2, "layers 0 to .*every stage needs a target"),
        (["embed_tokens"], 2, "to 2 .*every stage needs a target"),
    ],
)
def test_targets_that_match_nothing_are_refused(tmp_path, targets, stages, problem):
    with pytest.raises(ConfigError, match=problem):
        check(tmp_path, targets, stages)


def test_stages_may_have_different_targets(tmp_path):
    assert check(tmp_path, ["embed_tokens", "lm_head"], 2)


def test_experts_get_adapters_whose_memory_is_counted(tmp_path):
    data = write_rows(tmp_path / "faq.jsonl", faq(3))
    model = new(data, write_current("qwen3_moe", tmp_path / "m"), rank=2).model
    assert model.lora.expert_targets == ("experts.down_proj", "experts.gate_up_proj")
    adapters = (p for p in stage_outline(model, whole(model)).parameters() if p.requires_grad)
    assert 1 <= trained_parameters(model, whole(model)) / sum(p.numel() for p in adapters) < 1.2
