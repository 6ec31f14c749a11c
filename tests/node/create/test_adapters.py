"""What the adapters of a new run cover, and what they then learn."""

from dataclasses import replace

import pytest
import torch

from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.huggingface.fused import fuse_adapters
from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.models.cut import cut_for
from murmura.swarm.inputs.models.footprint import (
    layer_adapter_parameters,
    trained_parameters,
    whole,
)
from murmura.swarm.results.export.writing import save_model
from testkit.swarm.data.corpus.runs import faq, moods, new, write_rows
from testkit.swarm.export.models import trained
from testkit.swarm.huggingface.folders import RESERVED, make_reserved, transformers

peft = pytest.importorskip("peft", reason="the extra `huggingface` is not installed")
pytestmark = pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")

ENDS = {"embed_tokens", "lm_head"}
ENDING = (
    "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<s>assistant\n{% endif %}"
)
X = torch.arange(280, 310)[None]


def ids(folder, *texts):
    return tuple(transformers.AutoTokenizer.from_pretrained(folder).convert_tokens_to_ids(texts))


def exported(path, run, hosted, **options):
    about = {"run": run.name, "run_id": str(run.run_id), "step": 1}
    save_model(path, run, hosted.parameters(), about, **options)
    return path


def with_peft(base, adapters):
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    return peft.PeftModel.from_pretrained(model, adapters)


def test_trained_tokens_and_those_that_the_data_lacks_add_nothing(tmp_path):
    base = make_reserved(tmp_path / "base", untrained=["<|spare|>"])
    lora = new(write_rows(tmp_path / "moods.jsonl", moods(40)), base, rank=4).model.lora
    assert ENDS.isdisjoint(lora.targets)
    assert lora.token_ids == ()


@pytest.mark.parametrize("tied", [False, True])
def test_plain_peft_writes_untrained_tokens_and_no_other_row_changes(tmp_path, tied):
    base = make_reserved(tmp_path / "base", tie_word_embeddings=tied, initializer_range=0.2)
    run = new(write_rows(tmp_path / "moods.jsonl", moods(80)), base, rank=8, lr=0.01)
    assert run.model.lora.token_ids == ids(base, *RESERVED[:2])
    hosted = trained(run, 80)
    model = with_peft(base, exported(tmp_path / "adapters", run, hosted))
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "adapters")
    for row in moods(90)[-4:]:
        chat = [{"role": "user", "content": row["text"]}]
        prompt = tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, return_tensors="pt"
        )
        answer = model.generate(**prompt, max_new_tokens=2)[0, prompt["input_ids"].size(1) :]
        assert row["label"] in tokenizer.decode(answer)

    exported(tmp_path / "merged", run, hosted, merge=True)
    merged, original = map(
        transformers.AutoModelForCausalLM.from_pretrained, (tmp_path / "merged", base)
    )
    torch.testing.assert_close(merged(X).logits, model(X).logits, atol=1e-3, rtol=1e-3)
    for end in ("model.embed_tokens.weight", "lm_head.weight"):
        before = original.state_dict()[end]
        changed = (merged.state_dict()[end] != before).any(1).nonzero().flatten().tolist()
        assert tuple(changed) == run.model.lora.token_ids


@pytest.mark.parametrize("base_bits", [32, 8])
def test_the_first_and_the_last_stage_train_the_rows(tmp_path, base_bits):
    base = make_reserved(tmp_path / "base", tie_word_embeddings=True, hidden_size=64)
    data = write_rows(tmp_path / "moods.jsonl", moods(40))
    model = new(data, base, stages=3, base_bits=base_bits, rank=4).model
    cuts = [cut_for(model, stages=3, stage=stage, layers=(1, 1, 1)) for stage in range(3)]
    first, middle, last = (build(model, cut, 0) for cut in cuts)
    last(middle(first(X))).logsumexp(2).sum().backward()
    embedding = first.network.model.embed_tokens.lora_embedding_A["default"].grad.T
    for gradient in (embedding, last.network.lm_head.lora_B["default"].weight.grad):
        assert tuple(gradient.any(1).nonzero().flatten().tolist()) == model.lora.token_ids


def test_an_adapted_head_accepts_a_microbatch_without_learned_tokens(tmp_path):
    data = write_rows(tmp_path / "moods.jsonl", moods(40))
    model = new(data, make_reserved(tmp_path / "base"), rank=4).model
    network = build(model, WHOLE, 0).network
    fuse_adapters(network)
    assert network.lm_head(torch.zeros(1, 0, model.width)).shape == (1, 0, model.vocabulary)


def test_rows_learn_in_proportion_to_the_size_of_the_trained_ones(tmp_path):
    data = write_rows(tmp_path / "moods.jsonl", moods(40))
    for size, deviation in ((0.04, 0.02), (0.4, 0.2)):
        model = new(data, make_reserved(tmp_path / f"{size}", initializer_range=size), rank=8).model
        network = build(model, WHOLE, 0).network
        head = network.lm_head.lora_A["default"].weight
        for matrix in (head, network.model.embed_tokens.lora_embedding_B["default"]):
            assert matrix.std().item() == pytest.approx(deviation, rel=0.15)


def test_the_forecast_counts_the_adapters_of_both_ends(tmp_path):
    data = write_rows(tmp_path / "moods.jsonl", moods(40))
    model = new(data, make_reserved(tmp_path / "base"), rank=4).model
    named = build(model, WHOLE, 0).named_parameters()
    ends = sum(p.numel() for name, p in named if p.requires_grad and ".layers." not in name)
    cut = whole(model)
    assert trained_parameters(model, cut) - layer_adapter_parameters(model, cut) == ends


def test_adapters_that_are_tuned_further_gain_the_tokens_of_the_new_data(tmp_path):
    parent = base = make_reserved(tmp_path / "base")
    tokens = []
    for index, labels in enumerate((("yes", "no"), ("<|glad|>", "no"), ("<|sad|>", "no"))):
        data = write_rows(tmp_path / f"{index}.jsonl", moods(40, labels))
        run = new(data, parent, rank=4, lr=0.01, state_dir=str(tmp_path / "state"))
        tokens.append(run.model.lora.token_ids)
        start = build(run.model, WHOLE, 0)(X)
        torch.testing.assert_close(start, open_folder(parent).module(X), atol=1e-4, rtol=1e-4)
        hosted = trained(run, 3)
        parent = exported(tmp_path / f"tuned-{index}", run, hosted)
    assert tokens == [(), ids(base, "<|glad|>"), ids(base, "<|glad|>", "<|sad|>")]
    torch.testing.assert_close(with_peft(base, parent)(X).logits, hosted.module(X))


def test_a_new_stop_token_is_trained_and_gives_a_whole_model_that_stops_at_it(tmp_path):
    base = make_reserved(tmp_path / "base")
    (base / "chat_template.jinja").write_text(ENDING)
    run = new(write_rows(tmp_path / "faq.jsonl", faq(8)), base, rank=4, teach="skill")
    assert run.model.lora.token_ids == ids(base, "<|end|>")
    result = exported(tmp_path / "tuned", run, trained(run, 0))
    config = transformers.AutoModelForCausalLM.from_pretrained(result).generation_config
    assert set(run.model.lora.token_ids) < set(config.eos_token_id)


def test_a_split_model_gets_adapters_unless_all_weights_are_requested(tmp_path):
    base, data = make_reserved(tmp_path / "base"), write_rows(tmp_path / "faq.jsonl", faq(8))
    assert new(data, base).model.lora is None
    assert new(data, base, stages=3).model.lora is not None
    assert new(data, base, stages=3, all_weights=True).model.lora is None


def test_a_run_cannot_name_tokens_beyond_the_vocabulary(tmp_path):
    data = write_rows(tmp_path / "moods.jsonl", moods(40))
    model = new(data, make_reserved(tmp_path / "base"), rank=4).model
    with pytest.raises(SchemaError, match="below vocabulary"):
        replace(model, lora=replace(model.lora, token_ids=(model.vocabulary,)))
