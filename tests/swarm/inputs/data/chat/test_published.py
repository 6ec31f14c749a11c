"""Derived formats against published templates, which `transformers` executes."""

import re
from dataclasses import replace

import pytest

from murmura.protocols.run.chat import ChatFormat, ToolFormat
from murmura.protocols.schema import encode_for_peers
from murmura.swarm.inputs.data.chat import probes
from murmura.swarm.inputs.data.chat.derive import derive_format, mismatch
from murmura.swarm.inputs.data.chat.render import UnsupportedError, render, stop_texts
from murmura.swarm.inputs.data.chat.template import library_message
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Message
from tests.swarm.inputs.data.chat.published import NAMES, each_of, tokenizer_of
from tests.swarm.inputs.data.chat.samples import KINDS, sample

Q, A = Message("user", "Q"), Message("assistant", "A")
TOOL_KINDS = {
    **dict.fromkeys(("qwen3_5_think", "qwen3_5_nothink", "qwen3_8", "glm4_7", "glm5_3"), KINDS[4:]),
    **dict.fromkeys(("gemma4", "gemma4_v5", "gemma4_v10", "qwen3_coder"), ("tools", "parallel")),
    "gptoss": ("tools",),
}


def words(value):
    return sorted(re.findall(r"w\d{9}", repr(value)))


def derived(name, *conversations):
    tokenizer = tokenizer_of(name)
    try:
        return tokenizer, derive_format(tokenizer, conversations)
    except DataError:
        return tokenizer, None


@pytest.mark.slow
def test_nine_in_ten_templates_are_accepted():
    assert sum(derived(name)[1] is not None for name in NAMES) >= 0.9 * len(NAMES) > 90


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_an_accepted_conversation_has_the_templates_prompts_and_loses_nothing(name):
    for uses, kinds in (([], KINDS[:3]), ([probes.TOOL_CALL, probes.REASONING], KINDS[3:])):
        tokenizer, chat = derived(name, *uses)
        for kind in kinds if chat else ():
            for seed in range(4):
                conversation = sample(kind, seed, padded=bool(seed % 2))
                if mismatch(tokenizer, chat, conversation):
                    assert uses or seed % 2, "only whitespace excuses a plain conversation"
                else:
                    assert_faithful(tokenizer, chat, conversation, checks_prompts=not uses)


def assert_faithful(tokenizer, chat, conversation, *, checks_prompts):
    messages = conversation.messages
    spans = [(r.text[:a], r.text[a:b]) for r in render(chat, conversation) for a, b in r.learned]
    answers = {i: m for i, m in enumerate(messages) if m.role == "assistant" and not m.masked}
    assert len(spans) == len(answers)
    for index, answer in answers.items():
        ((prompt, learned),) = [span for span in spans if words(span[1]) == words(answer)]
        assert learned.endswith(stop_texts(chat))
        context = [m for m in messages[:index] if m.role != "assistant"], conversation.tools
        assert set(words(context)) <= set(words(prompt))
        if checks_prompts and (chat.system == "start" or messages[0].role != "system"):
            expected = tokenizer.apply_chat_template(
                list(map(library_message, messages[:index])),
                add_generation_prompt=True,
                tokenize=False,
            )
            assert prompt == expected or chat.date  # the day may have changed


@pytest.mark.parametrize(
    "name", each_of(TOOL_KINDS, quick=("qwen3_5_think", "gemma4_v10", "gptoss"))
)
def test_tool_notations_match_the_template(name):
    tokenizer, chat = derived(name, probes.TOOL_CALL)
    for kind in TOOL_KINDS[name]:
        if kind == "mixed":
            tokenizer, chat = derived(name, probes.TOOL_CALL, probes.REASONING)
        for seed in range(5):
            assert mismatch(tokenizer, chat, sample(kind, seed)) == ""


@pytest.mark.parametrize(
    ("name", "sequences", "learned"),
    [
        ("gptoss", 2, "<|channel|>final<|message|>A<|return|>"),
        ("olmo3_instruct", 2, "A</s>"),
        ("glm4moe", 1, "\n<think></think>\nA<|user|>"),
        ("glm4_7", 2, "</think>A<|user|>"),
        ("gemma4_v10", 2, "A<turn|>"),
    ],
)
def test_every_answer_ends_as_the_last_one_does(name, sequences, learned):
    rendered = render(derived(name)[1], Conversation((Q, A, Q, A)))
    assert len(rendered) == sequences
    assert [r.text[start:end] for r in rendered for start, end in r.learned] == [learned] * 2


@pytest.mark.parametrize(
    "name",
    each_of(
        ("qwen3_8", "qwen3_5_nothink", "nemotron_3_nano", "lfm2_2_5", "gptoss", "gemma4_v10"),
        quick=("qwen3_8", "gemma4_v10"),
    ),
)
def test_a_think_block_is_the_same_as_a_reasoning_field(name):
    inline = Conversation((Q, replace(A, content="<think>\nMultiply.\n</think>\n\nA")))
    tokenizer, chat = derived(name, inline)
    assert mismatch(tokenizer, chat, inline) == ""
    (found,) = render(chat, inline)
    assert [found] == render(chat, Conversation((Q, replace(A, reasoning="Multiply."))))
    assert "Multiply." in found.text[found.learned[0][0] :]
    assert chat.thinking == (name in ("qwen3_5_nothink", "gemma4_v10"))


def test_a_malformed_definition_is_unsupported():
    chat = derived("gptoss", probes.TOOL_CALL)[1]
    for tool in ("{}", '{"function": {"name": "f", "description": "", "parameters": 7}}'):
        with pytest.raises(UnsupportedError, match="tool definition"):
            render(chat, Conversation((Q, A), (tool,)))


def test_new_keys_leave_the_hash_of_a_stored_format_alone():
    plain = encode_for_peers(ChatFormat(tools=ToolFormat()))
    assert list(plain)[-2:] == ["separators", "tools"]
    assert list(plain["tools"])[-1] == "id_length"
