"""The text of a draft says exactly what its values do."""

import os
import tomllib

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.create.draft import Draft
from murmura.node.errors import ConfigError
from murmura.swarm.runtime.planning.tables import Commented, Suggested

TEXT = st.text() | st.text("\"'\\\n\r\t#=[]{}., a\0\x1b\x7f\x85\u2028\u202e\ufeff")
VALUE = (
    TEXT | st.lists(TEXT, max_size=3) | st.booleans() | st.integers() | st.floats(allow_nan=False)
)


@seed(1)
@given(key=TEXT, value=VALUE, comment=TEXT)
def test_any_key_value_and_comment_round_trips(key, value, comment):
    draft = Draft(
        {
            "outer": {key: Commented({key: Commented(value, comment)}, comment)},
            "unset": {key: Suggested(value, comment)},
            "after the tables": value,
        }
    )
    expected = {"outer": {key: {key: value}}, "unset": {}, "after the tables": value}
    assert tomllib.loads(draft.text()) == draft.values() == expected
    assert draft.text().replace("\n", "").isprintable()


def test_changing_keys_keeps_the_others_and_the_comments():
    draft = Draft({"table": Commented({"a": 1, "b": Commented(2, "two"), "c": 3}, "numbers")})
    assert draft.with_keys("table", {"a": 0.5, "c": None}).text().splitlines()[2:] == [
        "[table]               # numbers",
        "a = 0.5",
        "b = 2                 # two",
    ]
    assert draft.values() == {"table": {"a": 1, "b": 2, "c": 3}}


def test_a_name_that_is_not_utf_8_is_refused(tmp_path):
    (tmp_path / "a.txt").write_text("some text" * 99)
    with pytest.raises(ConfigError, match="not UTF-8"):
        run_file_for(str(tmp_path), name=os.fsdecode(b"caf\xe9"))
