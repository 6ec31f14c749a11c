"""`murmura chat`, and how it and `murmura serve` find their model."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from murmura.node.commands.cli.commands.chat import _typed_lines
from murmura.node.commands.cli.conversation import Conversation
from murmura.node.errors import ConfigError, NotRunningError
from murmura.protocols.shown import shown_lines
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.huggingface.language_model import renderer_of, template_renderer
from murmura.swarm.inputs.inference.model import ContextError
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.swarm.data.legacy.runs import turns_of
from testkit.swarm.export.gguf.exports import tuned
from testkit.swarm.export.models import load
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers
from tests.node.serving.commands import cli as cli
from tests.node.serving.scripted import Scripted


def test_a_conversation_with_an_export_equals_transformers(tmp_path, cli):
    run, parameters = tuned(write_family("smollm2", tmp_path / "base"), rank=2)
    for name in ("adapters", "merged"):
        save_model(tmp_path / name, run, parameters, describe(run, 1), merge=name == "merged")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "merged")
    messages, expected = [{"role": "system", "content": "Be brief."}], ""
    for question in ("Hi", "And then?"):
        messages.append({"role": "user", "content": question})
        inputs = tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_tensors="pt"
        )
        tokens = load(tmp_path / "merged").generate(**inputs, max_new_tokens=8)
        answer = tokenizer.decode(tokens[0, inputs.input_ids.size(1) :], skip_special_tokens=True)
        messages.append({"role": "assistant", "content": answer})
        expected += answer + "\n"
    options = ("--system", "Be brief.", "--temperature", 0, "--max-tokens", 8)
    for name in ("adapters", "merged"):
        result = cli("chat", tmp_path / name, *options, typed="Hi\nAnd then?\n")
        assert shown_lines(result.stdout) == shown_lines(expected), result.exception


@pytest.fixture
def script(monkeypatch):
    script = Scripted()
    monkeypatch.setattr(
        "murmura.node.commands.results.source.open_source",
        lambda *_, **__: Source(script.model, "a", "b"),
    )
    return script


def test_help_and_mistyped_commands_do_not_reach_the_model(cli, script):
    result = cli("chat", typed="/help\n/?\n/claer\n/etc is what?\n")
    assert script.prompts == ["/etc is what?"]
    assert result.stderr.count("/clear starts") == 3


def test_undecodable_input_is_replaced(cli, script):
    assert cli("chat", typed=b"caf\xe9\n").exit_code == 0
    assert script.prompts == ["caf\ufffd"]


def test_ctrl_c_at_the_prompt_discards_only_that_line(monkeypatch):
    keys = ["one", KeyboardInterrupt, "two", EOFError]
    monkeypatch.setattr("builtins.input", Mock(side_effect=keys))
    try:
        assert list(_typed_lines()) == ["one", "two"]
    except KeyboardInterrupt:
        pytest.fail("Ctrl-C ended the conversation")


def test_commands_and_escape_sequences(cli, script):
    script.answer = b"\t\x1b[2J\0"
    result = cli("chat", typed="one\n\ntwo\n/clear\nthree\n/exit\nfour\n")
    assert result.stdout == "\t\\x1b[2J\n" * 3
    assert script.prompts == ["one", "one\t\x1b[2J\ntwo", "three"]
    assert result.stderr.count("step 7") == 1


def test_old_turns_make_room_and_failed_ones_change_nothing():
    script = Scripted()
    script.answer = b"!\0"
    conversation = Conversation(
        replace(script.model, context=16), Sampling(), system="S", max_tokens=99
    )
    for question in ("one", "two"):
        list(conversation.ask(question))
    with pytest.raises(ContextError):
        list(conversation.ask("far too long for the model"))
    interrupted = conversation.ask("no")
    next(interrupted)
    interrupted.close()
    list(conversation.ask("three"))
    assert (script.prompts[-1], conversation.dropped_turns) == ("S\ntwo!\nthree", 1)
    assert not script.open


@pytest.mark.parametrize(
    ("place", "flags", "executed"),
    [
        ("own", (), True),
        ("export", (), False),
        ("state/model", (), False),
        ("export", ("--trust-chat-template",), True),
    ],
)
def test_a_template_from_a_run_is_executed_only_on_request(tmp_path, cli, place, flags, executed):
    folder = write_family("smollm2", tmp_path / place)
    (folder / "chat_template.jinja").write_text("{{ raise_exception('executed') }}")
    if place == "export":
        (folder / "murmura.json").write_text("{}")
    result = cli("chat", folder, "--max-tokens", 1, *flags)
    assert ("template rejects" in str(result.exception)) == executed
    assert ("--trust-chat-template" in result.stderr) == (result.exit_code == 0) != executed


def test_the_format_of_older_runs_renders_like_the_template(tmp_path):
    folder = write_family("smollm2", tmp_path)
    messages = [Message(role, role) for role in ("system", "user", "assistant", "user")]
    for some in (messages, messages[1:]):
        assert renderer_of(turns_of(folder))(some) == template_renderer(folder)(some)


def test_without_a_run_a_model_must_be_named(cli):
    error = cli("chat").exception
    assert isinstance(error, NotRunningError)
    assert "name an exported model" in error.hint


@pytest.mark.parametrize("key", [(), ("--api-key", "")])
def test_serving_beyond_loopback_requires_a_key(cli, monkeypatch, key):
    monkeypatch.setattr("murmura.node.http.server.listen", None)
    error = cli("serve", "--listen", "0.0.0.0:0", *key).exception
    assert isinstance(error, ConfigError)
    assert "API key" in error.reason
