"""Changed settings, and how they rank against flags and the settings file."""

import pytest

from murmura.node.commands.cli import entry
from murmura.node.errors import ConfigError
from murmura.node.machine.host.changes import FILE
from murmura.node.machine.host.changing import outranked_flags, parse_changes, record_start
from murmura.node.machine.host.config import NodeConfig, load
from murmura.protocols.member.pausing import Hours, hours_from_text


@pytest.fixture(autouse=True)
def settings_file(tmp_path, monkeypatch):
    (path := tmp_path / "config.toml").touch()
    monkeypatch.setenv("MURMURA_CONFIG", str(path))
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path))
    return path


def start(**flags):
    record_start(effective := load(flags))
    return effective


def change(key, value):
    return entry.run(["config", "set", key, value])


def test_a_change_outranks_the_flag_that_it_replaced_but_not_a_new_one():
    start(schedule_hours=("9-17",))
    assert change("schedule-hours", "1-2, 3-4") == 0
    for _ in range(2):
        again = start(schedule_hours=("9-17",))
        assert again.config.schedule_hours == start().config.schedule_hours == ("1-2", "3-4")
        assert [flag.key for flag in outranked_flags(again)] == ["schedule_hours"]
    for hours in ("5-6", "5-6", "9-17"):
        assert start(schedule_hours=(hours,)).config.schedule_hours == (hours,)


def test_a_change_outranks_the_file_until_that_entry_is_edited(settings_file):
    settings_file.write_text("upload_mbit_s = 5")
    assert change("upload_mbit_s", "none") == 0
    assert start().config.upload_mbit_s is None
    settings_file.write_text("upload_mbit_s = 6")
    assert start().config.upload_mbit_s == 6


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("threads", "0"),
        ("upload_mbit_s", "nan"),
        ("schedule_hours", "9"),
        ("schedule_hours", "never"),
        ("upload_mbit_s", "off"),
        ("data", "x"),
        ("x", "1"),
    ],
)
def test_a_mistake_changes_nothing(tmp_path, key, value):
    assert change(key, value) == 78
    assert not (tmp_path / FILE).exists()


@pytest.mark.parametrize(
    ("key", "word"),
    [("schedule_hours", "Always"), ("memory_max_mb", "unlimited"), ("schedule_gpu_mb", "never")],
)
def test_a_word_for_no_limit_restores_the_default(key, word):
    assert parse_changes({key: word}) == {key: getattr(NodeConfig(), key)}


@pytest.mark.parametrize("dash", ["\N{EN DASH}", " \N{EM DASH} ", " - ", " to "])
def test_hours_may_have_any_dash(dash):
    [hours] = parse_changes({"schedule_hours": f"22:00{dash}07:00"})["schedule_hours"]
    assert hours_from_text(hours) == Hours(22 * 60, 7 * 60)


@pytest.mark.parametrize("text", ["", "[]", '{"values": {"threads": 0}, "earlier": {}}'])
def test_a_damaged_file_lifts_no_limit(tmp_path, text):
    (tmp_path / FILE).write_text(text)
    with pytest.raises(ConfigError, match="damaged"):
        start()
