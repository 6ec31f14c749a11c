"""Rows in published layouts become the right examples, or are reported."""

import io
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import ToolCall
from murmura.swarm.inputs.data.examples.prepared import line_of, read_prepared
from testkit.swarm.data.examples.helpers import QA, jsonl, read, sketches, write

S = {"role": "system", "content": "S"}
U = {"role": "user", "content": "Q"}
A = {"role": "assistant", "content": "A"}
B = {"role": "assistant", "content": "B"}
CALL = {"name": "tide", "arguments": '{"port":"Å"}'}
TOOL = {"name": "tide", "parameters": {}}


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"instruction": "Q", "input": 2, "output": False, "text": "x"}, "u:Q\n\n2 [false]"),
        ({"instruction": "Q", "output": 0}, "u:Q [0]"),
        ({"instruction": "Q", "output": {"port": "Å"}}, 'u:Q [{"port": "Å"}]'),
        ({"instruction": "Q", "context": "", "response": "  A\n"}, "u:Q [  A\n]"),
        (QA | {"System Prompt": "S", "history": [["P", "B"]]}, "s:S u:P [B] u:Q [A]"),
        ({"context": "C", "question": "Q", "answers": {"text": ["A", "B"]}}, "u:C\n\nQ [A]"),
        ({"data": [{"paragraphs": [{"context": "C", "qas": [QA]}]}]}, "u:C\n\nQ [A]"),
        (QA | {"choices": ["x", "y"]}, "u:Q\n\nA. x\nB. y [A]"),
        (QA | {"choices": ["x", "y"], "answer": 1}, "u:Q\n\nx\ny [y]"),
        (QA | {"label": 0, "messages": None}, "u:Q [A]"),
        ({"user": "id7", "message": "Q", "response": "A"}, "u:Q [A]"),
        ({"system": "R", "messages": [S, U, A, U]}, "s:R\n\nS u:Q [A]"),
        ({"messages": [U, B | {"weight": 0}, U, A]}, "u:Q a:B u:Q [A]"),
        ({"messages": [U | {"content": [{"type": "text", "text": "P"}]}, A]}, "u:P [A]"),
        ({"messages": repr([U, A]), "answer": "x"}, "u:Q [A]"),
        ({"conversations": {"from": ["human", "gpt"], "value": ["Q", "A"]}}, "u:Q [A]"),
        ([U, A], "u:Q [A]"),
        ({"prompt": [U, B, U], "completion": [A]}, "u:Q a:B u:Q [A]"),
        ({"prompt": "Q", "chosen": [U, A], "messages": [U, A]}, "u:Q [A]"),
        ({"conversations": [U], "chosen": A, "rejected": B}, "u:Q [A]"),
        ({"chosen": [S, U, B, U, A]}, "s:S u:Q a:B u:Q [A]"),
        ({"chosen": "\n\nHuman: Q\n\nAssistant: A" * 2}, "u:Q a:A u:Q [A]"),
        ({"prompt": "Human: Q\n\nAssistant:", "chosen": "A"}, "u:Q [A]"),
        ({"chosen": "Tides turn.", "rejected": "x"}, "Tides turn."),
    ],
)
def test_layout(tmp_path, row, expected):
    assert sketches(write(tmp_path / "a.jsonl", jsonl(row))) == [expected]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"messages": [U, A | {"role": "narrator"}]}, "unknown role"),
        (
            {"messages": [U | {"content": [{"type": "image"}]}, A]},
            "image or other non-text content",
        ),
        ({"messages": [U]}, "no answer to learn"),
        ({"prompt": "Q", "completion": "A", "label": 0}, "answer labelled as undesirable"),
        (QA | {"answer": float("nan"), "text": "x"}, "empty answer"),
        (QA | {"question": " "}, "no prompt"),
        (QA | {"answer": "\ud83d"}, "invalid Unicode"),
        ({"id": 1}, "missing or unrecognized columns"),
    ],
)
def test_unusable_row_is_reported(tmp_path, row, reason):
    records, report = read(write(tmp_path / "a.jsonl", jsonl(row, QA)))
    assert len(records) == 1
    assert f"1 of 2 rows left out: {reason} in a.jsonl, line 1" in report


@pytest.mark.parametrize(
    ("call", "role", "tools"),
    [
        ({"role": "assistant", "tool_calls": [{"function": CALL}]}, "tool", [{"function": TOOL}]),
        ({"role": "assistant", "content": None, "function_call": CALL}, "function", [TOOL]),
        ({"from": "function_call", "value": json.dumps(CALL)}, "observation", json.dumps([TOOL])),
    ],
)
def test_tools_and_reasoning(tmp_path, call, role, tools):
    messages = [U, call, {"role": role, "content": []}, A | {"thinking": "T"}]
    (record,), _ = read(write(tmp_path / "a.jsonl", jsonl({"messages": messages, "tools": tools})))
    _, request, result, answer = record.example.messages
    assert request.tool_calls == (ToolCall("tide", '{"port": "Å"}'),)
    assert (result.role, result.content, answer.reasoning) == ("tool", "[]", "T")
    assert record.example.tools == (json.dumps({"type": "function", "function": TOOL}),)


def test_named_columns(tmp_path):
    path = write(tmp_path / "a.jsonl", jsonl(QA | {"x": "X", "y": "Y", "log": [U, B]}))
    assert "Unused columns: x, y, log" in read(path)[1]
    assert sketches(path, column="X") == ["X"]
    assert sketches(path, columns=ColumnsSpec(prompt=("y", "x"))) == ["u:Y\n\nX [A]"]
    assert sketches(path, columns=ColumnsSpec(answer="x", system="y")) == ["s:Y u:Q [X]"]
    assert sketches(path, columns=ColumnsSpec(messages="log")) == ["u:Q [B]"]
    with pytest.raises(DataError, match="has no column 'z'; it has question"):
        read(path, columns=ColumnsSpec(answer="z"))


VALUES = st.recursive(
    st.sampled_from([None, 0, "", "x", "[", S, U, A, CALL]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["role", "content", "tool_calls", "text"]), inner).map(
            lambda fields: A | fields
        )
    ),
    max_leaves=5,
)
COLUMNS = st.sampled_from([*QA, "messages", "chosen", "history", "choices", "tools", "system"])


@settings(max_examples=100)
@given(cells=st.dictionaries(COLUMNS, VALUES, max_size=3))
def test_any_row_is_counted_and_peers_accept_the_result(tmp_path_factory, cells):
    path = tmp_path_factory.getbasetemp() / "any.jsonl"
    records, report = read(write(path, jsonl(QA, QA | cells)))
    assert f"{len(records)} of 2 rows used" in report
    received = read_prepared(io.BytesIO(b"".join(map(line_of, records))))
    assert [r.example for r in received] == [r.example for r in records]
