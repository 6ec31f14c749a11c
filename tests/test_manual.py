"""The manual's site builds, and its generated references are complete."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import murmura
from murmura.node.cli.entry import COMMANDS

pytest.importorskip("myst_parser", reason="needs the extra `docs`")

from docs.site import cli_reference, run_file_reference

ROOT = Path(__file__).parents[1]


def test_every_page_is_in_the_navigation() -> None:
    docs = ROOT / "docs"
    pages = {str(path.relative_to(docs).with_suffix("")) for path in docs.rglob("*.md")}
    assert pages - set((docs / "index.md").read_text("utf-8").splitlines()) == {"index"}


def test_the_cli_reference_has_every_command() -> None:
    page = "\n".join(cli_reference.page())
    for name in [*COMMANDS, "checkpoints export", "config check"]:
        assert f"Usage: murmura {name} " in page


@pytest.mark.parametrize(
    ("key", "facts"),
    [
        ("optimizer.beta2", "number, 0.0 to 1.0. *Default:* `0.95`."),
        ("optimizer.lr_min", "*Optional.*"),
        ("model.lora.rank", "integer, 1 to 4,096. *Required.*"),
        ("data.chat.tools.quote_results", "boolean. *Default:* `false`."),
        ("moe.route", '`"token"` or `"sample"`. *Default:* `"token"`.'),
    ],
)
def test_a_key_has_its_type_bounds_and_default(key: str, facts: str) -> None:
    entry = next(text for text in run_file_reference.page() if text.startswith(f"`{key}`\n"))
    assert entry.endswith(facts)


@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("resume", "operations"),
        ("validation", "run"),
        ("bandwidth", "run"),
        ("straggler", "run"),
        ("Byzantine", "security"),
        ("gradient accumulation", "memory"),
    ],
)
def test_a_common_search_term_is_in_a_heading(term: str, page: str) -> None:
    """The site's search ranks headings above body text."""
    assert re.search(rf"(?im)^#+ .*{term}", (ROOT / f"docs/{page}.md").read_text("utf-8"))


@pytest.mark.process
@pytest.mark.journey
def test_the_site_builds_without_warnings_or_dead_links(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "sphinx", "-qW", "-c", "docs/site", ".", tmp_path]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    page = (tmp_path / "docs/reference/python.html").read_text("utf-8")
    for name in [*murmura.__all__, "TrainerCallback"]:
        assert f'id="murmura.{name}"' in page
