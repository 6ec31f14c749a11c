"""`--draft` changes no text, and refuses models that it cannot use."""

from dataclasses import replace

import pytest
import torch

from murmura.node.commands.results.draft import with_draft
from murmura.node.commands.results.exported import open_export
from murmura.node.errors import ConfigError
from murmura.swarm.inputs.huggingface.decoding import DecoderCache, can_rewind
from murmura.swarm.inputs.inference.completion import Completion
from murmura.swarm.inputs.inference.sampling import Sampling
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import make_folder, transformers


class OneStage:
    step = None

    def __init__(self, module, discards):
        self.module, self.cache, self.discards = module, DecoderCache(module), discards

    @torch.no_grad()
    def verify(self, tokens, drafts, *, discard):
        self.discards.append(discard)
        self.cache.rewind(discard)
        logits = self.cache.feed_each(self.module, torch.tensor([[*tokens, *drafts]]))
        return logits[0, -1 - len(drafts) :]

    def close(self):
        pass


def staged(folder, discards):
    export = open_export(folder, "cpu")
    return replace(export.source(), open_verifier=lambda: OneStage(export.model.module, discards))


def written(source, **sampling):
    model = replace(source.model, stops=frozenset())
    completion = Completion(model, [5, 6, 7], Sampling(**sampling), max_tokens=21)
    "".join(completion)
    return completion.tokens


@pytest.mark.parametrize("family", ["gemma3", pytest.param("gpt2", marks=pytest.mark.slow)])
def test_right_and_wrong_drafts_change_no_token_also_beyond_a_sliding_window(tmp_path, family):
    folder = write_family(family, tmp_path)
    plain = staged(folder, discards := [])
    drafted = with_draft(plain, lambda: folder, "cpu", print)
    assert written(drafted, temperature=0) == written(plain, temperature=0)
    assert discards == [0] * 5
    assert written(drafted, top_k=2, seed=1) == written(plain, top_k=2, seed=1)
    assert len(set(discards)) > 2


def test_unusable_models_are_refused(tmp_path):
    source = staged(write_family("gemma3", tmp_path / "large"), [])
    other = make_folder(tmp_path / "small")
    with pytest.raises(ConfigError, match="vocabulary differs"):
        with_draft(source, lambda: other, "cpu", print)
    with pytest.raises(ConfigError, match="running a pipeline"):
        with_draft(replace(source, open_verifier=None), lambda: other, "cpu", print)
    with pytest.raises(ConfigError, match="--draft: there is no directory"):
        with_draft(source, lambda: tmp_path / "missing", "cpu", print)
    transformers.MambaConfig().save_pretrained(tmp_path / "mamba")
    with pytest.raises(ConfigError, match="recurrent"):
        with_draft(replace(source, folder=tmp_path / "mamba"), lambda: other, "cpu", print)


@pytest.mark.slow
def test_only_models_without_recurrent_layers_can_rewind():
    plain = {"llama", "gpt_oss", "gemma4_text", "qwen3_moe", "phi3"}
    kinds = plain | {"qwen3_5_text", "nemotron_h", "rwkv", "jamba", "recurrent_gemma", "xlstm"}
    assert {kind for kind in kinds if can_rewind(transformers.CONFIG_MAPPING[kind]())} == plain
