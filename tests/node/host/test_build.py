"""The build identifies the source files, wherever they are installed."""

import pytest

from murmura.node.machine.host.build import build_id

SOURCES = {"node/a.py": "a = 1\n", "swarm/deep/b.py": "b = 2\n"}


def build_of(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return build_id(root)


def test_the_place_and_other_files_do_not_count(tmp_path):
    others = {"node/__pycache__/a.pyc": "x", "tests/test_a.py": "x"}
    assert build_of(tmp_path / "one", SOURCES) == build_of(tmp_path / "two", SOURCES | others)


@pytest.mark.parametrize(
    "changed",
    [
        SOURCES | {"swarm/deep/b.py": "b = 3\n"},
        SOURCES | {"moe/__init__.py": ""},
        {"node/a.py": "a = 1\n", "swarm/deep/c.py": "b = 2\n"},
    ],
)
def test_a_changed_added_or_renamed_source_gives_another_build(tmp_path, changed):
    assert build_of(tmp_path / "one", SOURCES) != build_of(tmp_path / "two", changed)
