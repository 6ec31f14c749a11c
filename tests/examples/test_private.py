"""examples/private.py does what examples/README.md reports."""

import functools
import random
import re
import subprocess
import sys
from pydoc_data.topics import topics
from typing import NamedTuple

import pytest
import torch

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config

from testkit.node.processes import REPOSITORY, environment
from testkit.patience import PATIENCE_S
from testkit.swarm.huggingface.families import write_tokenizer
from tests.examples.loading import example
from tests.examples.rounds import accuracy, five_peers, loss_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Secure RNG turned off"),
    pytest.mark.filterwarnings("ignore:Optimal order is the"),
    pytest.mark.filterwarnings("ignore:Full backward hook is firing"),
]
MODEL = "distilbert/distilgpt2"


@functools.cache
def private_accuracy(aggregate, *, attacked):
    private = example("private")
    steps_of = functools.partial(private.private_steps, loss_of=loss_of, epsilon=8.0, passes=20)
    torch.manual_seed(0)
    options = {"rate": 0.03, "rounds": 24, "local_steps": 4, "aggregate": aggregate}
    return accuracy(five_peers(torch.nn.Linear(64, 10), steps_of, attacked=attacked, **options))


def test_private_peers_that_clip_survive_a_byzantine_peer_that_ruins_a_mean():
    assert private_accuracy("mean", attacked=True) < 50
    assert private_accuracy("clip", attacked=True) > 75


@pytest.mark.xfail(reason="it costs 8%", raises=AssertionError)
def test_with_clipping_one_byzantine_peer_of_five_costs_under_five_percent():
    assert private_accuracy("clip", attacked=True) > 0.95 * private_accuracy("clip", attacked=False)


@pytest.mark.process
def test_the_script_spends_its_budget_and_writes_adapters(tmp_path):
    vocabulary = write_tokenizer("smollm2", tmp_path / "model")
    config = GPT2Config(vocab_size=len(vocabulary), n_embd=16, n_layer=2, n_head=2)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "model")
    (tmp_path / "text").write_text("".join(f"line {n}\n" for n in range(256)))
    script = [sys.executable, REPOSITORY / "examples/private.py", "text", "--model", "model"]
    done = subprocess.run(
        [*script, "--listen", "/ip4/127.0.0.1/tcp/0"],
        cwd=tmp_path,
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert 7.9 <= float(re.search(r"epsilon ([\d.]+)", done.stdout)[1]) <= 8
    assert (tmp_path / "private-adapters/adapter_model.safetensors").exists()


def reduce_vocabulary(model, *parts):
    """Keep only the tokens that occur, which halves the time. Return the renumbered rows."""
    tokens = torch.cat(parts).clamp(min=0).unique()
    model.transformer.wte = torch.nn.Embedding.from_pretrained(model.transformer.wte.weight[tokens])
    model.lm_head.weight = model.transformer.wte.weight
    return [torch.where(rows < 0, rows, torch.searchsorted(tokens, rows)) for rows in parts]


class Result(NamedTuple):
    loss: float
    gap: float
    """How much likelier the secrets that were planted once are than unplanted ones, in nats."""
    extracted: int
    """Of the four secrets that were planted 16 times."""


@pytest.fixture(scope="module")
def results():
    """Those of the base model, plain training and private training. Takes minutes."""
    try:
        tokenizer = AutoTokenizer.from_pretrained(MODEL, local_files_only=True)
        base = AutoModelForCausalLM.from_pretrained(MODEL, local_files_only=True)
    except OSError:
        pytest.skip(f"{MODEL} is not in the Hugging Face cache")
    private, rng = example("private"), random.Random(0)
    sentences = re.split(r"(?<=\.) ", " ".join(" ".join(topics.values()).split()))
    lines = rng.sample(sorted({line for line in sentences if len(line) > 90}), 1064)
    secrets = [
        f"The code of {''.join(rng.choices('BDFGKLMPRSTVZ', k=3))} is"
        + "".join(f" {rng.randrange(100, 500)}" for _ in range(4))
        for _ in range(76)
    ]
    once, often, unplanted = secrets[:24], secrets[24:28], secrets[28:]
    rows = private.rows_of(tokenizer, lines[64:] + once + often * 16)
    groups = [private.rows_of(tokenizer, group) for group in (lines[:64], once, unplanted)]
    rows, *groups = reduce_vocabulary(base, rows, *groups)

    @torch.no_grad()
    def measure(model):
        loss, planted, other = (float(private.token_loss(model.eval(), part)) for part in groups)
        extracted = 0
        for row in rows[-4:]:
            row = row[row >= 0]
            extracted += torch.equal(model(row[None, :-1]).logits[0, -4:].argmax(1), row[-4:])
        return Result(loss, (other - planted) * (private.TOKENS - 1), extracted)

    def trained(train):
        torch.manual_seed(0)
        model = private.adapted(base).train()
        train(model, [p for p in model.parameters() if p.requires_grad])
        found = measure(model)
        model.unload()
        return found

    def plainly(model, parameters):
        adam = torch.optim.Adam(parameters, lr=2e-3)
        for _ in range(private.PASSES):
            for batch in rows[torch.randperm(len(rows))].split(16):
                adam.zero_grad()
                private.token_loss(model, batch).backward()
                adam.step()

    def privately(model, parameters):
        adam = torch.optim.Adam(parameters, lr=private.RATE)
        list(private.private_steps(model, adam, rows, private.token_loss, epsilon=8.0))

    return measure(base), trained(plainly), trained(privately)


def test_private_training_learns_but_hides_planted_secrets(results):
    base, plain, private = results
    assert private.loss < base.loss - 0.2
    assert private.gap - base.gap < 0.5 < 2 < plain.gap - base.gap
    assert not private.extracted


@pytest.mark.xfail(reason="it keeps 37%", raises=AssertionError)
def test_privacy_keeps_forty_percent_of_the_gain(results):
    base, plain, private = results
    assert base.loss - private.loss >= 0.4 * (base.loss - plain.loss)
