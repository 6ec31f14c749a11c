"""Replies are parsed back into the messages that published templates wrote."""

import json
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.swarm.inputs.data.chat.plain import plain_template
from murmura.swarm.inputs.data.chat.template import Template
from murmura.swarm.inputs.data.examples.example import Message, ToolCall
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.inputs.inference.replies import Delta, ReplyParser, for_replies
from murmura.swarm.inputs.inference.tool_calls import SYNTAXES
from tests.swarm.inputs.data.chat.published import each_of, tokenizer_of

TYPES = {"code": "string", "days": "integer", "exact": "boolean", "stops": "array"}
SCHEMA = {"type": "object", "properties": {key: {"type": kind} for key, kind in TYPES.items()}}
FUNCTION = {"name": "get_route", "description": "A route", "parameters": SCHEMA}
TOOLS = (json.dumps({"type": "function", "function": FUNCTION}),)
ARGUMENTS = {"code": "01067", "days": 3, "exact": True, "stops": ["Köln", "a, b"]}
CALL = ToolCall("get_route", json.dumps(ARGUMENTS, ensure_ascii=False))
QUESTION = Message("user", "Where?")
FAMILIES = {
    # The token that ends a call, the most calls in a message, and whether there is reasoning.
    "qwen3": ("<|im_end|>", 2, True),
    "qwen3_5_think": ("<|im_end|>", 2, True),
    "qwen3_coder": ("<|im_end|>", 2, False),
    "nemotron_3_nano": ("<|im_end|>", 2, True),
    "lfm2_2_5": ("<|im_end|>", 2, True),
    "glm4moe": ("<|observation|>", 2, True),
    "glm5_3": ("<|observation|>", 2, True),
    "gemma4_v5": ("<|tool_response>", 2, True),
    "gptoss": ("<|call|>", 1, True),
    "llama3_1": ("<|eot_id|>", 1, False),
    "mistral_large_4": ("</s>", 2, True),
    "labelled": ("</s>", 2, False),
}


def parsed(pieces, prompt="", syntax=None, **options):
    parser = ReplyParser(prompt, syntax, TOOLS)
    deltas = [*map(parser.push, pieces), parser.push("", final=True, **options)]
    content, reasoning = "".join(d.content for d in deltas), "".join(d.reasoning for d in deltas)
    return Delta(content, reasoning, deltas[-1].calls)


@pytest.mark.parametrize("name", each_of(FAMILIES, quick=("qwen3_5_think", "gemma4_v5", "gptoss")))
def test_calls_and_reasoning_survive_the_template_and_the_tokenizer(name):
    stop, count, reasons = FAMILIES[name]
    tokenizer = tokenizer_of("qwen3" if name == "labelled" else name)
    if name == "labelled":
        tokenizer.chat_template = plain_template(labels=True, bos="", eos=stop)
    template, codec = Template(tokenizer), TokenCodec(tokenizer.backend_tokenizer, 0)
    render = partial(template.write, prompt=True)
    model = for_replies(
        LanguageModel(codec=codec, open_session=None, context=0, vocabulary=0, render=render)
    )
    prompt, reasoning = render([QUESTION], TOOLS), "Look it up." * reasons
    calls = (replace(CALL, id="a" * 9),) * count
    for message, expected in [
        (Message("assistant", "", tool_calls=calls), Delta("", reasoning, (CALL,) * count)),
        (Message("assistant", "At the mill."), Delta("At the mill.", reasoning)),
    ]:
        text = template.write([QUESTION, replace(message, reasoning=reasoning)], TOOLS)
        assert text.startswith(prompt)
        text = text.removeprefix(prompt).partition(stop)[0]
        tokens = codec.encode(text.rstrip(), add_special_tokens=False)
        found = parsed(map(model.codec.decoder([]).step, tokens), prompt, model.calls)
        assert replace(found, content=found.content.lstrip(" ")) == expected


def test_a_template_without_tools_has_no_syntax():
    tokenizer = tokenizer_of("smollm2")
    codec, render = (
        TokenCodec(tokenizer.backend_tokenizer, 0),
        partial(Template(tokenizer).write, prompt=True),
    )
    model = LanguageModel(codec=codec, open_session=None, context=0, vocabulary=0, render=render)
    assert for_replies(model).calls is None


@pytest.mark.parametrize(
    "text",
    [
        "<|channel|>commentary to=functions.get_route <|constrain|>json<|message|>ARGUMENTS",
        '[TOOL_CALLS] [{"name": "get_route", "arguments": ARGUMENTS}]',
        '{"type": "function", "name": "get_route", "parameters": ARGUMENTS}',
    ],
)
def test_calls_as_models_write_them_unlike_their_templates(text):
    text = text.replace("ARGUMENTS", CALL.arguments)
    assert Delta(calls=(CALL,)) in [parsed(text, syntax=syntax) for syntax in SYNTAXES]


@pytest.mark.parametrize(
    ("arguments", "truncated"),
    [("{}", True), ('{"a": NaN}', False), ("[1]", False), ("[" * 9999, False)],
)
def test_an_unusable_call_remains_text(arguments, truncated):
    text = f'So:\n<tool_call>{{"name": "get_route", "arguments": {arguments}}}</tool_call>'
    assert parsed([text], syntax=SYNTAXES[0], truncated=truncated) == Delta(text)


MARKERS = [
    *("<think>", "</think>", "<|channel|>analysis<|message|>", "<|channel|>final<|message|>"),
    *("<|end|>", "<|start|>assistant", "</tool_call>", "get_route", "{}", "<", " ", "\n", "a"),
    *(opener for syntax in SYNTAXES for opener in syntax.openers),
]


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(MARKERS), max_size=8), st.sampled_from(SYNTAXES), st.booleans())
def test_a_reply_does_not_depend_on_its_pieces(pieces, syntax, opened):
    text, prompt = "".join(pieces), "<think>\n" * opened
    assert parsed([text], prompt, syntax) == parsed(text, prompt, syntax)
    assert parsed(f" b{text}") == Delta(f" b{text}")
