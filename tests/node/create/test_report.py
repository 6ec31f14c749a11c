"""`murmura train` selects the notes of a report by their level."""

import copy
from pathlib import Path
from types import SimpleNamespace

import pytest

from murmura.node.commands.cli.commands.run import Launcher
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.created_files import node_paths
from murmura.node.commands.create.digest import digest
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.kept import kept_path
from murmura.node.stored.catalogue import generated_files
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.learning.notes import Level, Note, Topic
from testkit.attacks.small_run import write_text
from testkit.node.create.findings import findings


@pytest.mark.parametrize("level", Level)
def test_the_level_alone_decides_what_is_shown(level):
    run = draft_run(Choices(name="text"), findings()).run()
    notes = [Note(topic, level, f"<{topic.name}>") for topic in Topic]
    shown = " ".join(digest(run, "", copy.deepcopy(notes)))
    assert {note in shown for note in notes} == {level in (Level.SUMMARY, Level.WARNING)}


def test_a_run_that_has_not_started_is_described_again(tmp_path, monkeypatch, capsys):
    launcher = SimpleNamespace(is_restart=lambda _: False, launch=lambda *_, **__: None)
    monkeypatch.setattr(Launcher, "current", lambda: launcher)
    monkeypatch.chdir(tmp_path)
    text = write_text(tmp_path / "text.txt")
    options = ["--expect=4", "--upload=0.01Mbit", "--lr=3e-4", "--state-dir=state"]

    def train():
        assert cli(["train", str(text), *options]) == 0
        return capsys.readouterr().out

    first = train()
    assert "Warning: averaging would take as long" in first
    assert "below the default for Muon" in first
    assert "murmura new" not in first
    assert train() == first
    report = next(tmp_path.rglob("*.report"))
    run_id = read_run_file(report.with_suffix(".toml")).run_id
    assert report in generated_files(node_paths(str(tmp_path / "state")), run_id)
    report.write_text("[[")
    assert "Training all weights" in train()


def test_a_command_finds_the_run_file_that_an_earlier_release_kept_for_it():
    choices = Choices(model="owner/model", passes=2.0, no_owner=False)
    assert kept_path("/data/rows.csv", Path(), choices=choices).name == "83c86adea76da8e9.toml"
