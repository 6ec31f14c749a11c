"""The prepared file has one form, and anything else is rejected."""

import io

import pytest

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Message, Record, ToolCall
from murmura.swarm.inputs.data.examples.prepared import LINE_BYTES_MAX, line_of, read_prepared

USER, ANSWER = Message("user", "é"), Message("assistant", "A")


def line(*messages: Message) -> bytes:
    return line_of(Record(Conversation(messages), True, "private.csv"))


def test_the_hashed_form_is_stable():
    assert line(USER, ANSWER).decode() == (
        '{"messages":[{"content":"é","role":"user"},{"content":"A","role":"assistant"}],'
        '"validation":true}\n'
    )


INVALID = {
    "truncated": b'{"text":"a"}',
    "canonical": b'{"text": "a"}\n',
    "unknown key": b'{"source":"a","text":"a"}\n',
    "surrogates": b'{"text":"\\ud800"}\n',
    "JSON object": b"[]\n",
    "recursion": b"[" * 100_000 + b"\n",
    "rest of the document": b'{"continues":true,"text":"a"}\n' + line(USER, ANSWER),
    "last message": line(USER),
    "must come first": line(USER, Message("system", "S"), ANSWER),
    "another role": line(Message("user", "Q", masked=True), ANSWER),
    "tool arguments": line(USER, Message("assistant", "", tool_calls=(ToolCall("f", "1"),))),
}


@pytest.mark.parametrize("cause", INVALID)
def test_invalid_file(cause):
    with pytest.raises(DataError, match=f"line 1: .*{cause}"):
        list(read_prepared(io.BytesIO(INVALID[cause])))


def test_reading_stops_at_the_line_limit():
    file = io.BytesIO(bytes(LINE_BYTES_MAX + 100))
    with pytest.raises(DataError, match="16 MiB"):
        next(read_prepared(file))
    assert file.tell() == LINE_BYTES_MAX + 1
