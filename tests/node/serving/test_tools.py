"""Tool calls and reasoning, through the official client."""

import json

import pytest

from murmura.node.commands.cli.conversation import Conversation
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.node.serving.server import opened, served
from testkit.swarm.export.gguf.exports import tuned
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.huggingface.published import update_json
from tests.node.serving.scripted import Reciter

QUESTION = [{"role": "user", "content": "When?"}]
TOOLS = [{"type": "function", "function": {"name": "clock", "parameters": {"type": "object"}}}]
CALL = '<tool_call>\n{"name": "clock", "arguments": {"zone": "Köln"}}\n</tool_call>'
THOUGHT = "<think>\nLook it up.\n</think>\n\n"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A model whose markers are special tokens, which decoders usually drop."""
    folder = write_family("qwen3", tmp_path_factory.mktemp("qwen3") / "base")
    tokens = json.loads((folder / "tokenizer.json").read_text())["added_tokens"]
    update_json(
        folder / "tokenizer.json", {"added_tokens": [t | {"special": True} for t in tokens]}
    )
    return folder


@pytest.fixture(scope="module")
def reciter(folder):
    return Reciter(opened(folder))


@pytest.fixture(scope="module")
def client(reciter):
    with served(reciter.model) as client:
        yield client


@pytest.mark.parametrize(
    ("text", "options", "content", "calls", "reason"),
    [
        ("Nine.", {}, "Nine.", 0, "stop"),
        (CALL, {}, None, 1, "tool_calls"),
        (f"Wait.\n{CALL}\n{CALL}", {}, "Wait.", 2, "tool_calls"),
        (f"{CALL}\n{CALL}", {"parallel_tool_calls": False}, None, 1, "tool_calls"),
        (CALL, {"tool_choice": "none"}, CALL, 0, "stop"),
        (CALL.replace("clock", "bell"), {}, CALL.replace("clock", "bell"), 0, "stop"),
        ("So:\n<tool_call>{", {}, "So:\n<tool_call>{", 0, "stop"),
    ],
)
def test_a_reply_is_the_same_whole_and_streamed(
    client, reciter, text, options, content, calls, reason
):
    reciter.answers = [THOUGHT + text] * 2
    request = {"model": "", "messages": QUESTION, "tools": TOOLS, **options}
    whole = client.chat.completions.create(**request)
    type(whole).model_validate(whole.to_dict())
    with client.chat.completions.stream(**request) as stream:
        streamed = stream.get_final_completion()
    for (choice,) in (whole.choices, streamed.choices):
        message = choice.message
        assert (message.content or None, choice.finish_reason) == (content, reason)
        assert message.reasoning_content == "Look it up."
        found = {c.id: (c.function.name, c.function.arguments) for c in message.tool_calls or ()}
        assert list(found.values()) == [("clock", '{"zone": "Köln"}')] * calls
    assert ("clock" in reciter.prompts[-1]) == ("tool_choice" not in options)


def test_a_result_reaches_the_model_as_in_transformers(client, reciter, folder):
    reciter.answers = [THOUGHT + CALL, "Nine."]
    asked = client.chat.completions.create(model="", messages=QUESTION, tools=TOOLS)
    calling = asked.choices[0].message.to_dict()
    result = {"role": "tool", "content": "9", "tool_call_id": calling["tool_calls"][0]["id"]}
    messages = [*QUESTION, calling, result]
    client.chat.completions.create(model="", messages=messages, tools=TOOLS)
    calling["content"] = ""
    calling["tool_calls"][0]["function"] = {"name": "clock", "arguments": {"zone": "Köln"}}
    assert reciter.prompts[-1] == transformers.AutoTokenizer.from_pretrained(
        folder
    ).apply_chat_template(messages, TOOLS, add_generation_prompt=True, tokenize=False)


def test_chat_shows_reasoning_apart_from_the_answer(reciter):
    reciter.answers = ["<think>Look it up.</think>Nine."]
    conversation = Conversation(reciter.model, Sampling(), system="", max_tokens=None)
    assert "".join(conversation.ask("When?")) == THOUGHT + "Nine."


def test_an_export_that_learned_no_tools_has_them_only_with_its_template(folder, tmp_path):
    run, parameters = tuned(folder, rank=2)
    save_model(tmp_path / "tuned", run, parameters, describe(run, 1))
    assert opened(tmp_path / "tuned").calls is None
    assert opened(tmp_path / "tuned", trust_template=True).calls
