"""What messages point to is there without a checkout."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import click
import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.commands.help import SHORTCUTS
from murmura.node.commands.cli.entry import COMMANDS, murmura, run
from murmura.node.machine.host.config import KEYS, flag_name

ROOT = Path(__file__).parents[3]
TOPICS = ROOT / "node/commands/cli/topics"
RELEASED_TOPICS = """
adding-modes amending architecture chat-formats checkpointing connecting data-kinds datasets
decisions evaluation example-attach example-diloco example-dpo example-finetune example-gossip
example-grpo example-median-method example-moe-server example-moe-trainer experts families gpu
guarantees history lending memory methods modes monitoring node operations own-data papers
pipeline-generation pipeline-hosts pretraining reference-cli reference-python reference-run-file
results run-file runs scaling security teams train troubleshooting tutorial-attach tutorial-demo
tutorial-gossip tutorial-models tutorial-moe tutorial-pipeline using-the-model
"""


def test_it_prints_the_file_itself(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["help", "run-file"]) == exit_codes.OK
    assert capsys.readouterr().out == (ROOT / "docs/reference/run.md").read_text("utf-8")


def test_without_a_topic_it_lists_them(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["help"]) == exit_codes.OK
    listing = capsys.readouterr().out
    assert re.search(r"(?m)^murmura help run-file +The run file$", listing)
    assert {row.split()[2] for row in listing.splitlines()} == {p.name for p in TOPICS.iterdir()}


def test_it_knows_the_commands_and_says_what_it_does_not_know(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["help", "drain"]) == exit_codes.OK
    assert capsys.readouterr().out.startswith("Usage: murmura drain [OPTIONS]")
    assert run(["help", "../topics/run-file"]) == exit_codes.USAGE
    assert "run-file" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "page", "heading"),
    [
        ("stop and resume", "runs", "Stop and resume"),
        ("kubernetes", "deployment", "Kubernetes"),
        ("validation", "datasets", "Validation loss"),
        ("bandwidth", "run-file", "Reduce bandwidth"),
        ("straggler", "run-file", "Stragglers and rebalancing"),
        ("BYZANTINE", "connecting", "What a Byzantine member can do"),
        (" gradient  accumulation", "performance", "Activations and gradient accumulation"),
    ],
)
def test_another_word_searches_the_manual(words, page, heading, capsys) -> None:
    assert run(["help", words]) == exit_codes.OK
    rows = [row.split(maxsplit=3)[2:] for row in capsys.readouterr().out.splitlines()]
    assert [page, heading] in rows[:2]


@pytest.mark.parametrize("words", ["", " ", "(.*", "no such words"])
def test_a_search_without_a_match_is_a_usage_error(words) -> None:
    assert run(["help", words]) == exit_codes.USAGE


def test_every_topic_is_a_link_and_every_topic_that_the_source_names_is_there() -> None:
    """A copy would go out of date; a message must not lead nowhere."""
    topics = {path.name: path for path in TOPICS.iterdir()}
    assert all(path.is_symlink() and path.resolve().is_file() for path in topics.values())
    found = subprocess.run(
        ["git", "grep", "-hoE", "murmura help [a-z-]+", "--", "*.py", "*.md", ":!tests"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    ).stdout  # fmt: skip
    named = set(re.findall("murmura help ([a-z-]+)", found))
    assert named
    assert named <= topics.keys() | SHORTCUTS.keys()


@pytest.mark.parametrize(("typo", "meant"), [("stauts", "status"), ("stp", "stop"), ("RUN", "run")])
def test_a_typo_suggests_the_nearest_command(
    typo: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([typo]) == exit_codes.USAGE
    assert f"Did you mean {meant!r}?" in capsys.readouterr().err


@pytest.mark.parametrize(("alias", "name"), [("stop", "drain"), ("unban", "pardon")])
def test_aliases_are_listed_and_resolve(
    alias: str, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["--help-all"]) == exit_codes.OK
    assert f"  {name}, {alias} " in capsys.readouterr().out
    context = click.Context(murmura)
    assert murmura.resolve_command(context, [alias])[1] is murmura.get_command(context, name)


def test_the_version_flag_matches_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--version"]) == run(["version"]) == exit_codes.OK
    flag, command = capsys.readouterr().out.splitlines()
    assert flag == command


def test_run_lists_every_setting_once_under_a_heading(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["run", "--help"]) == exit_codes.OK
    text = capsys.readouterr().out
    listed = re.findall(
        r"(?m)^  (--[\w-]+)",
        text.partition("\nCommon options:\n")[2].partition("\nOther options:\n")[0],
    )
    assert sorted(listed) == sorted(
        [
            *map(flag_name, KEYS),
            "--export",
            "--exit-when-done",
            "--config",
            "--new-epoch",
            "--start-over",
            "--yes",
        ]
    )
    assert listed[:2] == ["--join", "--run"]
    assert "\nNetwork:\n  --listen MULTIADDR" in text


def test_the_list_of_commands_fits_a_screen(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help-all"]) == exit_codes.OK
    text = capsys.readouterr().out
    assert len(text.splitlines()) <= 54
    assert re.findall(r"(?m)^  (\w+)", text.partition("\nCommands:")[2]) == list(COMMANDS)


def test_the_help_has_a_dozen_commands_and_says_how_to_list_all(capsys, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run(["--help"]) == exit_codes.OK
    text = capsys.readouterr().out
    assert len(text.splitlines()) <= 28
    listed = re.findall(r"(?m)^  (\w+)", text.partition("\nCommands:")[2])
    assert (len(listed), listed[:2]) == (12, ["train", "join"])
    assert "`murmura --help-all` lists all" in text


def test_every_page_of_the_manual_is_a_topic() -> None:
    pages = set(ROOT.glob("docs/**/*.md")) - {ROOT / "docs/index.md"}
    assert {page.resolve() for page in pages} <= {path.resolve() for path in TOPICS.iterdir()}


@pytest.mark.parametrize("topic", RELEASED_TOPICS.split())
def test_a_released_topic_still_prints_its_text(topic, capsys) -> None:
    assert run(["help", topic]) == exit_codes.OK
    text = capsys.readouterr().out
    assert text.startswith(("# ", '"""'))
    assert len(text.split()) > 40


def test_a_shortcut_prints_one_section_with_its_subsections(capsys) -> None:
    assert run(["help", "amending"]) == exit_codes.OK
    text = capsys.readouterr().out
    assert re.findall(r"(?m)^#+ (.*)", text) == ["Change a run", "The owner key"]
    assert "`murmura help runs`" in text
