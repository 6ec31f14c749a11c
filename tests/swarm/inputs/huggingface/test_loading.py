"""A large model answers in its stored precision, and reads its prompts in pieces."""

import pytest
import torch

from murmura.node.commands.evaluation import models
from murmura.swarm.inputs.huggingface import language_model, loading
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.loading import ModelTooLargeError, Target
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.inference.model import RequestError
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.training.answers.asking import ask_together
from murmura.swarm.training.answers.questions import Question
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.export.models import perturbed
from testkit.swarm.huggingface.current import write_current
from testkit.swarm.huggingface.gradients import write_data
from testkit.swarm.huggingface.logits import PROMPT, logits_of
from testkit.swarm.huggingface.matrix import CURRENT

NAMES = [pytest.param(name, marks=() if name == "llama" else pytest.mark.slow) for name in CURRENT]


def write_tuned(name, folder):
    """Return the base model, and adapters that were trained on its 4-bit weights."""
    base = write_current(name, folder / "base")
    run = new(write_data(folder / "data"), base, rank=2, base_bits=4)
    save_model(folder / "tuned", run, perturbed(run)[0], describe(run, 1))
    return base, folder / "tuned"


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return write_tuned("llama", tmp_path_factory.mktemp("llama"))


def is_frozen(model):
    return any(isinstance(weight, FrozenWeight) for weight in model.module.parameters())


@pytest.mark.parametrize("name", NAMES)
def test_a_large_model_answers_like_the_merged_one(name, tmp_path, monkeypatch):
    _, tuned = write_tuned(name, tmp_path)
    questions = [Question(PROMPT[start:], "", 3, start, "") for start in (0, 15)]
    plain = open_folder(tuned)
    expected = logits_of(plain)
    answers = ask_together(plain, questions)

    monkeypatch.setattr(loading, "_WIDENED_BYTES_MAX", 0)
    monkeypatch.setattr(language_model, "PIECE_TOKENS", 13)
    model = open_folder(tuned, target=Target("cpu"))
    assert is_frozen(model)
    read = []
    embedding = model.module.network.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, args: read.append(args[0].size(1)))
    torch.testing.assert_close(logits_of(model), expected, atol=1e-3, rtol=0)
    assert ask_together(model, questions) == answers
    assert max(read) == (len(PROMPT) if name == "mamba" else 13)

    monkeypatch.setattr(language_model, "precision", lambda _: torch.autocast("cpu"))
    assert 0 < (logits_of(model) - expected).norm() < 0.5 * expected.norm()


def test_a_small_model_is_widened_if_there_is_room(folders):
    assert not is_frozen(open_folder(folders[1], target=Target("cpu")))
    assert is_frozen(open_folder(folders[1], target=Target("cpu", host_bytes=1_000_000)))


@pytest.mark.parametrize(
    ("room", "remedy"), [(400_000, "bfloat16"), (200_000, "4-bit"), (10_000, "larger machine")]
)
def test_a_refusal_says_what_would_fit(folders, room, remedy):
    with pytest.raises(ModelTooLargeError, match=f"this machine has [^;]+; [^;]*{remedy}"):
        open_folder(folders[0], target=Target("cpu", room))


def test_eval_rounds_the_base_model_only_if_it_must(folders, monkeypatch, caplog):
    base, _ = folders
    assert torch.equal(logits_of(models.open_base(base, (), bits=4)), logits_of(open_folder(base)))
    monkeypatch.setattr(models, "target_of", lambda device: Target(device, 200_000))
    assert is_frozen(models.open_base(base, (), bits=4))
    assert "rounded to 4 bits" in caplog.text


def test_a_prompt_that_exhausts_the_memory_fails_only_its_request(folders):
    def fail(*_):
        raise torch.OutOfMemoryError

    model = open_folder(folders[0], target=Target("cpu"))
    hook = model.module.network.register_forward_pre_hook(fail)
    with hook, pytest.raises(RequestError, match="out of memory at 40 tokens"):
        logits_of(model)
    assert logits_of(model).isfinite().all()
