"""What mypy cannot check about the status types, and that it does check the keys."""

import subprocess
import sys
from dataclasses import fields
from pathlib import Path
from typing import get_type_hints

import pytest

from murmura.node.commands.cli.render import _SHOWN
from murmura.node.modes import MODES
from murmura.node.stored.history.curves import Point
from murmura.protocols.run.public import PublicStatus
from murmura.protocols.status.mode import ModeSection, ProgressStatus
from murmura.protocols.status.node import CurveColumns, Sections
from murmura.protocols.status.remote import RemoteStatus
from murmura.protocols.status.services import JoiningSection
from murmura.swarm.mode import Progress
from testkit.node.status_types import TypeCheck

ROOT = Path(__file__).parents[3]
SECTIONS = get_type_hints(Sections)


def test_the_keys_that_are_selected_by_name_are_declared():
    selected = {
        mode: (*info.shown, *(metric.key for metric in info.metrics))
        for mode, info in MODES.items()
    }
    for name, keys in (selected | _SHOWN).items():
        assert set(keys) <= get_type_hints(SECTIONS[name]).keys(), name


def test_some_mode_declares_each_key_that_shared_code_reads():
    written = {key for mode in MODES for key in get_type_hints(SECTIONS[mode])}
    assert get_type_hints(ModeSection).keys() <= written


@pytest.mark.parametrize(
    ("source", "declared", "omitted"),
    [
        (Progress, ProgressStatus, set()),
        (Point, CurveColumns, set()),
        (PublicStatus, RemoteStatus, {"time_s"}),
    ],
)
def test_a_new_field_is_not_forgotten_in_the_status(source, declared, omitted):
    assert {field.name for field in fields(source)} - get_type_hints(declared).keys() == omitted


def test_each_kind_of_mismatch_is_found():
    row = {"address": "a", "ok": True, "reason": 1, "seconds_ago": True}
    section = {"dialled": [row], "members_knwon": 1}
    check = TypeCheck()
    assert list(check.mismatches(section, JoiningSection)) == [
        ".members_known is missing",
        ".dialled[0].reason: 1 is not <class 'str'>",
        ".dialled[0].seconds_ago: True is not <class 'float'>",
        ".members_knwon is not declared",
    ]
    assert "JoiningSection.founder" in check.unseen


@pytest.mark.slow
def test_mypy_rejects_a_lookup_of_an_undeclared_key(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(
        "from typing import TypedDict\n"
        "class Section(TypedDict, total=False):\n"
        "    finished: bool\n"
        "def is_over(section: Section) -> bool:\n"
        "    return section.get('finished', False) or bool(section.get('finshed'))\n"
    )
    command = [sys.executable, "-m", "mypy", "--cache-dir", tmp_path / "cache", program]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert 'has no key "finshed"' in output
    assert "Found 1 error" in output
