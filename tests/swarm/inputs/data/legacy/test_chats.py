"""Conversations in any form that people have them give the same text."""

from __future__ import annotations

import csv
import io
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.run import TurnsSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.chats import (
    ANSWER,
    ANSWER_END,
    conversation_in,
    marked_text,
    question_in,
)
from murmura.swarm.inputs.data.legacy.documents import Documents, read_documents

TURNS = TurnsSpec(
    opening="<u>",
    before_system="<s>",
    after_system="</s><u>",
    answer="</u><a>",
    end="</a>",
    question="<u>",
)
ASKED = [("How are the apples?", "Ripe."), ("And the geese?", "They fly south,\nagain.")]
WANTED = "".join(f"<u>{q}</u><a>{ANSWER}{a}</a>{ANSWER_END}\0" for q, a in ASKED).encode()


def read(path: Path, content: str, **options: Any) -> Documents:
    path.write_text(content, options.pop("encoding", "utf-8"), newline="")
    return read_documents(str(path), bytes_max=1 << 20, turns=TURNS, **options)


def as_csv(delimiter: str, *above: str) -> str:
    file = io.StringIO()
    rows = csv.writer(file, delimiter=delimiter, lineterminator="\r\n")
    rows.writerows([["No", " Question", "ANSWER"], *((i, *row) for i, row in enumerate(ASKED))])
    return "".join(f"{line}\r\n" for line in above) + file.getvalue()


def test_every_form_gives_the_same_text(tmp_path: Path) -> None:
    messages = [
        {"messages": [{"role": "user", "content": q}, {"role": "assistant", "content": a}]}
        for q, a in ASKED
    ]
    shared = [
        {"conversations": [{"from": "gpt", "value": "Hello."}, {"from": "human", "value": q}, {"from": "gpt", "value": a}]}
        for q, a in ASKED
    ]  # fmt: skip
    instructions = [{"instruction": q, "input": "", "output": a} for q, a in ASKED]
    parts = [
        {"messages": [{"role": "user", "content": [{"type": "text", "text": q}]}, {"role": "assistant", "content": a}]}
        for q, a in ASKED
    ]  # fmt: skip
    files = {
        "messages.jsonl": "\n\n".join(map(json.dumps, messages)),
        "shared.json": json.dumps(shared),
        "instructions.json": "\ufeff" + json.dumps(instructions, indent=2),
        "parts.jsonl": "\r\n".join(map(json.dumps, parts)),
        "comma.csv": as_csv(","),
        "office.csv": as_csv(";", "Questions of this autumn", ""),
        "tabs.tsv": as_csv("\t"),
    }
    assert {name: read(tmp_path / name, text).data for name, text in files.items()} == (
        dict.fromkeys(files, WANTED)
    )


def test_what_is_not_answered_is_left_out() -> None:
    spoken = [
        ("assistant", "Welcome"), ("system", "Be brief"), ("user", "a"), ("user", "b"), ("assistant", "c"),
        ("tool", "x"), ("assistant", "d"), ("user", "e"),
    ]  # fmt: skip
    row = {"messages": [{"role": who, "content": text} for who, text in spoken]}
    found = conversation_in(row)
    assert found == [("system", "Be brief"), ("user", "a\n\nb"), ("assistant", "c\n\nd")]
    text = marked_text(found, TURNS)
    assert text == f"<s>Be brief</s><u>a\n\nb</u><a>{ANSWER}c\n\nd</a>{ANSWER_END}"
    assert question_in(text.partition(ANSWER)[0], TURNS) == "a\n\nb"


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("a.txt", "a letter", "is not a table"),
        ("a.jsonl", '{"text": "a letter"}', "has no conversations"),
        ("a.json", '{"title": "a map"}', "has no conversations"),
        ("a.json", '[{"question": "a", "answer": "b"}, {"quest', "truncated"),
        ("a.csv", "name;age\nann;7\n", "has no column 'answer'"),
    ],
)
def test_what_holds_none_is_left_out_with_its_cause(
    tmp_path: Path, name: str, content: str, problem: str
) -> None:
    with pytest.raises(DataError, match=problem):
        read(tmp_path / name, content)


ANYTHING = st.recursive(
    st.none() | st.integers() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(
            st.sampled_from(
                ["messages", "role", "from", "content", "value", "question", "answer", "text"]
            ),
            inner,
            max_size=4,
        )
    ),
    max_leaves=12,
)


@given(ANYTHING)
def test_any_row_gives_questions_and_answers_in_turn_or_nothing(row: Any) -> None:
    found = conversation_in(row)
    roles = [who for who, _ in found if who != "system"]
    assert roles == ["user", "assistant"] * (len(roles) // 2)
    assert all(text and not set(text) & {"\0", ANSWER, ANSWER_END} for _, text in found)


@given(st.lists(st.text(max_size=30), min_size=1, max_size=4), st.integers(1, 64))
def test_a_json_list_is_read_whatever_the_blocks_are(answers: list[str], block: int) -> None:
    from murmura.swarm.inputs.data.tables import Lines, json_rows

    class Slow(io.StringIO):
        def read(self, size: int | None = -1) -> str:
            return super().read(min(size or block, block))

    rows = [{"answer": {"deep": answer}} for answer in answers]
    assert list(json_rows(Lines(Slow(json.dumps(rows))))) == rows
