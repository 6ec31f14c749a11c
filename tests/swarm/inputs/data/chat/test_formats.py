"""Derived formats against the templates that they came from."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.data.chat.derive import derive_format, mismatch
from murmura.swarm.inputs.data.chat.plain import plain_template
from murmura.swarm.inputs.data.chat.render import (
    UnsupportedError,
    notes,
    render,
    render_prompt,
    stop_texts,
)
from murmura.swarm.inputs.data.chat.template import Template
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Message, ToolCall
from testkit.swarm.huggingface.families import FAMILIES, write_tokenizer
from testkit.swarm.huggingface.folders import transformers
from tests.swarm.inputs.data.chat.samples import KINDS, sample

NAMES = (*(name for name in FAMILIES if name != "gpt2"), "labelled", "bare")
TOOL_KINDS = ("tools", "parallel", "mixed")
TOOL_SUPPORT = {"llama3": ("tools",), "mistral": ("tools", "parallel"),
                "qwen3": TOOL_KINDS, "labelled": TOOL_KINDS}  # fmt: skip
S, Q, A = Message("system", "S"), Message("user", "Q"), Message("assistant", "A")
REASONED = replace(A, reasoning="R")
CALL = ToolCall("f", "{}")


@pytest.fixture
def load(tmp_path):
    """Return a function that gives a family's tokenizer and its format, with tools."""

    def load(name, template=None):
        if name not in FAMILIES:
            template = plain_template(labels=name == "labelled", bos="", eos="<|endoftext|>")
        write_tokenizer(name if name in FAMILIES else "gpt2", tmp_path)
        tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(tmp_path)
        tokenizer.chat_template = template or tokenizer.chat_template
        return tokenizer, derive_format(tokenizer, [sample("tools", 0)])

    return load


def learned(rendered):
    return [each.text[start:end] for each in rendered for start, end in each.learned]


def words(value):
    return sorted(re.findall(r"w\d{9}", repr(value)))


@pytest.mark.parametrize("name", NAMES)
def test_random_conversations_match_the_template_and_lose_nothing(load, name):
    tokenizer, chat = load(name)
    template = Template(tokenizer, chat.date)
    kinds = [kind for kind in KINDS if kind not in TOOL_KINDS or kind in TOOL_SUPPORT.get(name, ())]
    for conversation in (sample(kind, seed) for kind in kinds for seed in range(15)):
        messages, rendered = conversation.messages, render(chat, conversation)
        assert mismatch(tokenizer, chat, conversation) == ""
        answers = [each for each in messages if each.role == "assistant" and not each.masked]
        assert sorted(map(words, learned(rendered))) == sorted(map(words, answers))
        assert all(text.endswith(stop_texts(chat)) for text in learned(rendered))
        context = [each for each in messages if each.role != "assistant"], conversation.tools
        assert set(words(context)) <= set(words(rendered[-1]))
        if not notes(chat, conversation):
            assert [each.text for each in rendered] == [
                template.write(messages, conversation.tools)
            ]
            assert words(rendered) == words(conversation)
    assert render_prompt(chat, [Q, A, Q]) == template.write([Q, A, Q], prompt=True)


@pytest.mark.parametrize(
    ("name", "messages", "sequences", "spans"),
    [
        ("llama2", (S, Q, A, Q, A), 1, [" A ", " A "]),
        ("gemma2", (S, Q, A), 1, ["A"]),
        ("mistral", (Q, A, Q, A), 1, [" A", " A"]),
        ("mistral", (S, Q, A, Q, A), 2, [" A", " A"]),
        ("qwen3", (S, A, Q, A), 1, ["A", "<think>\n\n</think>\n\nA"]),
        ("qwen3", (Q, REASONED, Q, REASONED), 2, ["<think>\nR\n</think>\n\nA"] * 2),
        ("r1_distill", (Q, REASONED, Q, A), 2, ["R\n</think>\n\nA", "\n</think>\n\nA"]),
        ("smollm2", (Q, Q, REASONED), 1, ["<think>\nR\n</think>\n\nA"]),
        ("smollm2", (A, Q, A), 1, ["A", "A"]),
    ],
)
def test_learned_spans(load, name, messages, sequences, spans):
    tokenizer, chat = load(name)
    rendered = render(chat, Conversation(messages))
    assert len(rendered) == sequences
    assert learned(rendered) == [span + chat.stop for span in spans]
    assert mismatch(tokenizer, chat, Conversation(messages)) == ""


@pytest.mark.parametrize(
    ("name", "answer", "reason"),
    [
        ("smollm2", replace(A, tool_calls=(CALL,)), "support tool calls"),
        ("llama3", replace(A, content="", tool_calls=(CALL, CALL)), "parallel tool calls"),
        ("mistral", replace(A, tool_calls=(CALL,)), "text and a tool call"),
        ("qwen3", replace(A, content="lost<think>R</think>A"), "one think block"),
        ("qwen3", replace(A, tool_calls=(ToolCall("f", "{"),)), "not valid JSON"),
        ("gemma2", Q, "order of roles"),
    ],
)
def test_what_the_template_would_lose_or_reject_is_unsupported(load, name, answer, reason):
    with pytest.raises(UnsupportedError, match=reason):
        render(load(name)[1], Conversation((Q, answer, Q, A)))


@pytest.mark.parametrize(("ids", "order"), [(("a", "b"), -1), (("", ""), 1)])
def test_replaced_call_ids_still_pair_calls_with_results(load, ids, order):
    tokenizer, chat = load("mistral")
    calling = Message("assistant", "", tool_calls=tuple(replace(CALL, id=each) for each in ids))
    results = [Message("tool", "1", tool_call_id=each) for each in ids[::order]]
    conversation = Conversation((Q, calling, *results, A))
    written = re.findall(r'id": "(\w{9})"', render(chat, conversation)[0].text)
    assert len(set(written)) == 2
    assert written[:2] == written[2:][::order]
    assert mismatch(tokenizer, chat, conversation) == ""
    assert "IDs replaced" in notes(chat, conversation)[0]


def test_data_without_tools_adds_no_tool_keys(load):
    chat = derive_format(load("qwen3")[0], [Conversation((Q, A))])
    assert chat.tools is None
    assert "tool" not in repr(chat.separators)


def test_a_format_still_matches_on_a_later_day(load, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(
            "murmura.swarm.inputs.data.chat.derive.Template", lambda it: Template(it, "2001-02-03")
        )
        tokenizer, chat = load("llama3")
    assert "03 Feb 2001" in render_prompt(chat, [Q])
    assert mismatch(tokenizer, chat, Conversation((Q, A))) == ""


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("{{ m.role }}: {{ m.content }}", "learn to stop"),
        ("{{ loop.index }}{{ m.content }}</s>", "no fixed text"),
        ("{{ m.content | upper }}</s>", "omits the text"),
        ("{{ raise_exception('images only') }}", "images only"),
        ("{{ 'x' * 40000 }}{{ m.content }}</s>", "at most"),
    ],
)
def test_a_template_that_cannot_be_matched_is_refused(load, body, reason):
    with pytest.raises(DataError, match=reason):
        load("llama2", "{% for m in messages %}" + body + "{% endfor %}")


@pytest.mark.parametrize(("question", "reason"), [("#", "text differs"), ("?", "prompt differs")])
def test_behaviour_that_depends_on_the_text_is_a_mismatch(load, question, reason):
    tokenizer, chat = load(
        "llama2",
        "{% for m in messages %}{{ m.content | replace('#', '') }}</s>{% endfor %}"
        "{{ '!' if messages[-1].content == '?' }}",
    )
    assert reason in mismatch(tokenizer, chat, Conversation((replace(Q, content=question), A)))


@pytest.mark.parametrize("name", ["gpt2", "llama2"])
def test_a_labelled_prompt_ends_at_a_token_boundary(load, name):
    tokenizer, chat = load(name, plain_template(labels=True, bos="", eos=FAMILIES[name].eos))
    (whole,) = render(chat, Conversation((Q, replace(A, content="the apples"))))
    prompt = tokenizer.encode(render_prompt(chat, [Q]))
    assert tokenizer.encode(whole.text)[: len(prompt)] == prompt


def test_a_format_from_a_peer_is_bounded(load):
    with pytest.raises(SchemaError, match="at most"):
        decode(ChatFormat, {"separators": dict.fromkeys("ab", "x" * 20000)})
    chat = load("r1_distill")[1]
    wordy = replace(chat, separators=chat.separators | {"stop-user": "x" * 30000})
    for turns in (100, 2000):
        with pytest.raises(UnsupportedError, match="too long"):
            render(wordy, Conversation((Q, A) * turns))
