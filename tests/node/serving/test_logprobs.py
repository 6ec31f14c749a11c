"""Log probabilities, against one forward pass of `transformers`."""

from dataclasses import replace

import openai
import pytest
import torch

from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.huggingface.language_model import CachedSession
from murmura.swarm.inputs.inference.byte_model import WindowSession, byte_model
from murmura.swarm.inputs.inference.completion import Completion
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.tokenizers.loading import open_tokenizer
from testkit.node.serving.server import opened, served
from testkit.swarm.export.models import load
from testkit.swarm.huggingface.current import write_current
from testkit.swarm.huggingface.families import write_family, write_tokenizer
from testkit.swarm.huggingface.folders import transformers

pytestmark = pytest.mark.filterwarnings("ignore:deprecated$")  # the client's `completions`
TEXT = "The answer is naïve."


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_family("mistral", tmp_path_factory.mktemp("mistral"))


@pytest.fixture(scope="module")
def model(folder):
    return opened(folder)


@pytest.fixture(scope="module")
def client(model):
    with served(model) as client:
        yield client


@torch.no_grad()
def logprobs_of(network, tokens):
    return network(torch.tensor([tokens])).logits[0].log_softmax(-1)


@pytest.mark.parametrize("length", [1, 256, 257, 300])
def test_an_echoed_prompt_is_scored(client, folder, length):
    prompt = [300 + index % 50 for index in range(length)]
    expected = logprobs_of(load(folder), prompt)
    request = {"prompt": prompt, "echo": True, "logprobs": 2, "max_tokens": 1, "temperature": 0}
    found = client.completions.create(model="", **request).choices[0].logprobs
    chosen = expected[range(length), [*prompt[1:], expected[-1].argmax()]]
    assert found.token_logprobs == pytest.approx([None, *chosen.tolist()], abs=1e-4)
    best = [max(top.values()) for top in found.top_logprobs[1:]]
    assert best == pytest.approx(expected.amax(1).tolist(), abs=1e-4)
    chunks = client.completions.create(model="", **request, stream=True)
    parts = [c.choices[0].logprobs.token_logprobs for c in chunks if c.choices[0].logprobs]
    assert parts == [found.token_logprobs]


def test_offsets_locate_the_tokens_and_nothing_need_be_generated(client):
    found = client.completions.create(model="", prompt=TEXT, echo=True, logprobs=0, max_tokens=0)
    (choice,), lists = found.choices, found.choices[0].logprobs
    assert (choice.text, found.usage.completion_tokens) == (TEXT, 0)
    assert lists.tokens[0] == "<s>"
    assert (
        lists.top_logprobs[1:]
        == [
            {token: value} for token, value in zip(lists.tokens, lists.token_logprobs, strict=True)
        ][1:]
    )
    for token, offset in list(zip(lists.tokens, lists.text_offset, strict=True))[2:]:
        assert TEXT.startswith("ï" if token.startswith("bytes:") else token, offset)


def test_a_chat_answer_is_scored_before_sampling_settings(client, folder):
    messages = [{"role": "user", "content": TEXT}]
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids
    expected = logprobs_of(load(folder), [*prompt, 300])[-2:]
    (choice,) = client.chat.completions.create(
        model="", messages=messages, logprobs=True, top_logprobs=3, max_tokens=2,
        temperature=0.5, logit_bias={"300": 100},
    ).choices  # fmt: skip
    for entry, row in zip(choice.logprobs.content, expected, strict=True):
        assert entry.logprob == pytest.approx(row[300].item(), abs=1e-4)
        top = [each.logprob for each in entry.top_logprobs]
        assert top == pytest.approx(row.topk(3).values.tolist(), abs=1e-4)
    assert (
        b"".join(bytes(e.bytes) for e in choice.logprobs.content).decode() == choice.message.content
    )


def test_stages_refuse_to_guess_log_probabilities(model):
    with (
        served(replace(model, has_logprobs=False)) as client,
        pytest.raises(openai.BadRequestError, match="serve an export"),
    ):
        client.completions.create(model="", prompt="a", logprobs=0)


@pytest.mark.parametrize("family", ["llama2", "gemma2", "qwen3"])
def test_the_bytes_of_tokens_form_the_text(tmp_path, family):
    write_tokenizer(family, tmp_path)
    codec, text = TokenCodec(open_tokenizer(tmp_path), start=0), "The  naïve 🦙\n\ufffd answer"
    tokens = codec.encode(text, add_special_tokens=False)
    assert b"".join(map(codec.token_bytes, tokens)).decode().removeprefix(" ") == text


def test_a_byte_model_scores_its_prompt():
    module = torch.nn.Embedding(256, 256)
    module.register_forward_pre_hook(lambda _, inputs: inputs[0].long())
    model = byte_model(lambda: WindowSession(module, 4))
    completion = Completion(
        model, [*b"abc"], Sampling(), max_tokens=0, logprobs=0, scores_prompt=True
    )
    assert "".join(completion) == ""
    expected = module.weight.log_softmax(1)[list(b"ab"), list(b"bc")].tolist()
    assert [score.logprob for score in completion.prompt_scores] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mamba", "qwen3_5"])
def test_a_recurrent_model_scores_a_prompt_in_chunks(tmp_path, name):
    network, tokens = load(write_current(name, tmp_path)), list(range(5, 45))
    session = CachedSession(network)
    found = torch.cat([session.feed_each(tokens[:6]), session.feed_each(tokens[6:])])
    torch.testing.assert_close(
        found.log_softmax(-1), logprobs_of(network, tokens), atol=1e-4, rtol=0
    )
