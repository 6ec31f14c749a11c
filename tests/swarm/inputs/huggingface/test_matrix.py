"""Every current family in every way of training, against `transformers` and `peft`."""

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.errors import ConfigError
from murmura.swarm.inputs.files.weights import stage_tensors
from murmura.swarm.inputs.huggingface.cutting import check_cached
from murmura.swarm.inputs.huggingface.decoding import DecoderCache
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.inference.completion import Completion
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.export.models import TOKENS, perturbed
from testkit.swarm.huggingface.current import auto_class, write_current
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.huggingface.gradients import (
    library_examples,
    library_gradients,
    pipeline_gradients,
    write_data,
)
from testkit.swarm.huggingface.matrix import CURRENT, ENCODERS, NO_PIPELINE

pytestmark = pytest.mark.slow
ANSWER_TOKENS = 40
"""Several times the sliding windows and the chunks of the state-space layers."""


@pytest.fixture(scope="module", params=CURRENT)
def name(request):
    return request.param


@pytest.fixture(scope="module")
def base(name, tmp_path_factory):
    return write_current(name, tmp_path_factory.mktemp("base"))


@pytest.fixture
def data(tmp_path):
    return write_data(tmp_path / "data")


def library_loss(name, folder, model=None):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    examples = library_examples(tokenizer, [tokenizer.eos_token_id])
    return library_gradients(model or auto_class(name).from_pretrained(folder), examples)[0]


def trained(run, steps=2):
    """Return the parameters after some steps, and their loss."""
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b"peer"), seed=0)
    for _ in range(steps):
        learner.train_batch()
    return learner.hosted.parameters(), learner._differentiate(learner.batches(0))[0]


def library_answer(model):
    found = model.generate(input_ids=TOKENS, max_new_tokens=ANSWER_TOKENS, do_sample=False)
    return found[0, TOKENS.size(1) :].tolist()


def local_answer(folder):
    model = open_folder(folder).language_model()
    completion = Completion(
        model, TOKENS[0].tolist(), Sampling(temperature=0), max_tokens=ANSWER_TOKENS
    )
    list(completion)
    return completion.tokens


def test_full_tuning(name, base, data, tmp_path):
    run, path = new(data, base), tmp_path / "tuned"
    assert trained(run, 0)[1] == pytest.approx(library_loss(name, base), abs=1e-4)
    parameters, loss = trained(run)
    save_model(path, run, parameters, describe(run, 2))
    assert loss == pytest.approx(library_loss(name, path), abs=1e-4)
    source = auto_class(name).from_pretrained(base).state_dict()
    tuned, told = auto_class(name).from_pretrained(path, output_loading_info=True)
    assert not any(told.values())
    encoder = [key for key in source if "vis" in key]
    assert bool(encoder) == (name.split()[0] in ENCODERS)
    assert all(torch.equal(tuned.state_dict()[key], source[key]) for key in encoder)
    assert local_answer(path) == library_answer(tuned)


@pytest.mark.parametrize("bits", [32, 4])
def test_adapters(name, base, data, tmp_path, bits):
    from peft import PeftModel

    # The library's loss is over all four examples.
    run = new(data, base, rank=2, base_bits=bits, edit={"lr": 0.01, "batch": 4})
    parameters, loss = trained(run)
    adapters, merged = tmp_path / "adapters", tmp_path / "merged"
    save_model(adapters, run, parameters, describe(run, 2))
    save_model(merged, run, parameters, describe(run, 2), merge=True)
    assert loss == pytest.approx(library_loss(name, merged), abs=1e-4)
    load = auto_class(name).from_pretrained
    assert local_answer(adapters) == library_answer(load(merged))
    if bits == 32:
        causal = load if name == "mistral3" else transformers.AutoModelForCausalLM.from_pretrained
        adapted = PeftModel.from_pretrained(causal(base), adapters, is_trainable=True)
        assert loss == pytest.approx(library_loss(name, base, adapted), abs=1e-4)
        before, after = load(base).state_dict(), load(merged).state_dict()
        experts = [key for key in before if ".experts." in key and before[key].dim() == 3]
        assert not any(torch.equal(before[key], after[key]) for key in experts)


@pytest.mark.parametrize("rank", [0, 2])
def test_stages(name, base, data, tmp_path, rank):
    if name in NO_PIPELINE:
        with pytest.raises(ConfigError, match=NO_PIPELINE[name]):
            new(data, base, stages=3, rank=rank)
        return
    options = {"rank": rank, "base_bits": 32} if rank else {"all_weights": True}
    run = new(data, base, stages=3, edit={"microbatches": 2}, **options)
    assert pipeline_gradients(run)[0] == pytest.approx(library_loss(name, base), abs=1e-4)
    parameters, logits = perturbed(run, 3)
    save_model(tmp_path / "tuned", run, parameters, describe(run, 1), merge=bool(rank))
    tuned = auto_class(name).from_pretrained(tmp_path / "tuned")
    torch.testing.assert_close(tuned(input_ids=TOKENS).logits, logits, atol=1e-3, rtol=0)


@pytest.mark.parametrize("name", sorted(CURRENT.keys() - NO_PIPELINE), indirect=True)
def test_generation_through_stages(name, base, data):
    run = new(data, base, stages=3, all_weights=True)
    check_cached(base)
    stages = [build_stage(run.model, 3, stage, 0).eval() for stage in range(3)]
    caches, x, found = list(map(DecoderCache, stages)), TOKENS, []
    expected = library_answer(auto_class(name).from_pretrained(base))
    for _ in expected:
        for stage, cache in zip(stages, caches, strict=True):
            with torch.no_grad():
                x = cache.feed(stage, x)
        x = x[:, -1:].argmax(-1)
        found.append(x.item())
    assert found == expected


@pytest.mark.parametrize("kind", ["gemma3", "qwen3_5"])
def test_what_the_causal_class_loads_beside_an_encoder(kind, data, tmp_path):
    from peft import PeftModel

    base, load = (
        write_current(kind, tmp_path / "base"),
        transformers.AutoModelForCausalLM.from_pretrained,
    )
    (base / "preprocessor_config.json").write_text("{}")
    run = new(data, base, rank=2, base_bits=32)
    parameters, logits = perturbed(run)
    for path, merge in ((tmp_path / "adapters", False), (tmp_path / "merged", True)):
        save_model(path, run, parameters, describe(run, 1), merge=merge)
        model = load(path) if merge else PeftModel.from_pretrained(load(base), path)
        torch.testing.assert_close(model(input_ids=TOKENS).logits, logits, atol=1e-3, rtol=0)
        assert (path / "preprocessor_config.json").exists()
    stored = load_file(base / "model.safetensors").keys()
    assert load_file(tmp_path / "merged/model.safetensors").keys() == stored
    middle = stage_tensors(stored, Cut(range(1, 2), is_first=False, is_last=False), tied=True)
    assert {
        key.split("layers.")[1][0] for key in middle if "language_model" in key and "layers." in key
    } == {"1"}
