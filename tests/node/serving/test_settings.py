"""Answers follow the model's own settings, and those of the request."""

import pytest
import torch

from murmura.node.http.completions.choices import choices_of
from murmura.node.http.completions.requests import chat_request, text_request
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.huggingface.language_model import CachedSession, sampling_of
from murmura.swarm.inputs.inference.model import RequestError
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.node.serving.server import opened
from testkit.swarm.export.gguf.exports import tuned
from testkit.swarm.export.models import load
from testkit.swarm.huggingface.families import TEMPLATES, write_family
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.huggingface.published import make_published, update_json
from tests.node.serving.commands import cli as cli

QUESTION = [{"role": "user", "content": "When?"}]


def with_settings(folder, **settings):
    update_json(write_family("smollm2", folder) / "generation_config.json", settings)
    return folder


def written(model, **body):
    (choice,) = choices_of(
        text_request({"prompt": "the mill", "seed": 1, "max_tokens": 48, **body}), model
    )
    return "".join(choice.completion)


def prompt_of(model, **body):
    return choices_of(chat_request({"messages": QUESTION, **body}), model)[0].completion.prompt


def test_the_models_settings_apply_unless_the_request_has_its_own(tmp_path):
    settings = {"temperature": 0.1, "top_k": 3, "repetition_penalty": 5.0}
    plain = opened(with_settings(tmp_path / "plain"))
    model = opened(with_settings(tmp_path / "own", do_sample=True, **settings))
    assert written(model) == written(plain, **settings) != written(plain)
    for own in {"temperature": 1}, {"top_k": 0}, {"repetition_penalty": 1}:
        assert written(model, **own) == written(plain, **settings | own) != written(model)


def test_chat_takes_the_models_settings(tmp_path, cli):
    def answer(*options):
        return cli("chat", tmp_path / "model", "--max-tokens", 8, "--seed", 1, *options).stdout

    with_settings(tmp_path / "model", do_sample=False)
    assert answer() == answer("--temperature", 0) != answer("--temperature", 0.8)


def test_invalid_settings_are_ignored(tmp_path):
    text = '{"temperature": -1, "top_p": "all", "min_p": 2, "top_k": 20.0}'
    (tmp_path / "generation_config.json").write_text(text)
    assert repr(sampling_of(tmp_path)) == "{'top_k': 20}"


def test_the_switch_for_thinking_is_followed_or_refused(tmp_path):
    base = write_family("qwen3", tmp_path / "base")
    switch = "{% if enable_thinking is false %}<think></think>{% endif %}"
    template = (TEMPLATES / "qwen3.jinja").read_text() + switch
    update_json(base / "tokenizer_config.json", {"chat_template": template})
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    off = {"enable_thinking": False}
    expected = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, **off).input_ids
    model = opened(base)
    for body in {"chat_template_kwargs": off}, off, {"reasoning_effort": "none"}:
        assert prompt_of(model, **body) == expected != prompt_of(model)

    run, parameters = tuned(base)
    save_model(tmp_path / "tuned", run, parameters, describe(run, 1))
    export = opened(tmp_path / "tuned")
    for effort in "low", "max":
        assert prompt_of(export, reasoning_effort=effort) == prompt_of(export)
    with pytest.raises(RequestError, match=r"enable_thinking .* --trust-chat-template"):
        prompt_of(export, **off)


@pytest.mark.parametrize(
    "body",
    [
        {"chat_template_kwargs": {"chat_template": "{{ 1 }}"}},
        {"chat_template_kwargs": {"enable_thinking": "no"}},
        {"guided_choice": ["yes", "no"]},
        {"continue_final_message": True},
    ],
    ids=str,
)
def test_a_field_that_would_change_the_answer_is_refused(body):
    with pytest.raises(SchemaError, match=next(iter(body))):
        chat_request({"messages": QUESTION, **body})


@torch.no_grad()
def test_a_session_follows_the_switch_of_rotary_factors(tmp_path):
    network = load(make_published(tmp_path / "model", "phi3"))
    for weight in network.parameters():
        weight.mul_(8 if weight.dim() > 1 else 1)  # so that attention depends on the positions
    switch = network.config.rope_parameters["original_max_position_embeddings"]
    tokens = [3 + index % 11 for index in range(switch + 3)]
    session = CachedSession(network)
    session.feed(tokens[: switch - 1])
    for end in range(switch, len(tokens) + 1):
        expected = network(torch.tensor([tokens[:end]]), use_cache=False).logits[0, -1:]
        torch.testing.assert_close(
            session.feed_each([tokens[end - 1]]), expected, atol=1e-4, rtol=0
        )
