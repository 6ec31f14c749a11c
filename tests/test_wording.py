"""Text that users read has the field's terms, so that they can search for it."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import murmura
from docs.site import cli_reference

ROOT = Path(__file__).parents[1]

INSTEAD = {
    r"(go|goes|going|gone|went) on(?! standby)": "resume or continue",
    r"anew": "again, or from scratch",
    r"so many": "N, or this many",
    r"(the|its|our|own) numbers": "parameters, values or elements",
    r"folders?": "directory",
    r"liars?|lie[sd]? about|lying": "Byzantine",
    r"hand(s|ed|ing)? in": "submit",
    r"under way|on (its|their) way": "in flight",
    r"cut in(to)?": "split",
    r"newcomers?|latecomers?": "joining peer",
    r"strangers?": "non-member",
    r"friends": "peers",
    r"(a|the) processor": "CPU",
    r"in good order": "gracefully",
    r"guest list": "allowlist",
    r"held.out loss": "validation loss",
    r"meeting place": "rendezvous peer",
    r"second opinion": "spot check",
    r"planted fault": "injected bug",
}
NAMES = re.compile(r"`[^`\n]*`|--[\w-]+|\w*[._]\w[\w.]*|\w+ = ")
"""Code spans, flags, identifiers and keys, which keep their released names."""

ARGUMENT = re.compile(r"(?m)^ +\w+: ")
"""The name of an argument in a docstring."""

Texts = Iterator[tuple[str, str]]


def private_terms(text: str) -> list[str]:
    prose = " ".join(NAMES.sub("…", text).split())
    return [
        f"{found[0]!r}: write {instead}"
        for pattern, instead in INSTEAD.items()
        if (found := re.search(rf"(?i)\b({pattern})\b", prose))
    ]


def pages() -> Texts:
    patterns = (
        "*.md",
        "docs/**/*.md",
        "protocols/**/*.md",
        "deploy/**/*",
        "examples/**/*.py",
        "node/http/page/*.html",
        "Makefile",
    )
    for pattern in patterns:
        # The signatures on that page keep their released names, and `python_api` checks its prose.
        paths = set(ROOT.glob(pattern)) - {ROOT / "docs/reference/python.md"}
        for path in filter(Path.is_file, paths):
            for number, line in enumerate(path.read_text("utf-8").splitlines(), 1):
                yield f"{path.relative_to(ROOT)}:{number}", line


def messages() -> Texts:
    """Yield every string literal with several words, except docstrings."""
    for package in ("node", "swarm", "moe", "protocols"):
        for path in (ROOT / package).rglob("*.py"):
            nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            for node in nodes:
                if (
                    isinstance(node, ast.Constant)
                    and node not in docstrings
                    and " " in str(node.value)
                ):
                    yield f"{path.relative_to(ROOT)}:{node.lineno}", str(node.value)


def docstrings_and_comments() -> Texts:
    for package in ("node", "swarm", "moe", "protocols"):
        for path in (ROOT / package).rglob("*.py"):
            found = re.findall(r'(?s)""".*?"""|# [^\n]*', path.read_text("utf-8"))
            yield from ((str(path.relative_to(ROOT)), re.sub(ARGUMENT, "", t)) for t in found)


def command_help() -> Texts:
    for text in cli_reference.page():
        yield text[:50], text


def run_file_keys() -> Texts:
    pytest.importorskip("sphinx", reason="needs the extra `docs`")
    from docs.site import run_file_reference

    for text in run_file_reference.page():
        yield text[:50], text


def python_api() -> Texts:
    for name in murmura.__all__:
        value = getattr(murmura, name)
        yield name, inspect.getdoc(value) or ""
        for member_name, member in vars(value).items():
            if not member_name.startswith("_"):
                yield f"{name}.{member_name}", member.__doc__ or ""


@pytest.mark.parametrize(
    "texts", [pages, messages, docstrings_and_comments, command_help, run_file_keys, python_api]
)
def test_user_facing_text_has_no_private_terms(texts: Callable[[], Texts]) -> None:
    found = list(texts())
    assert found
    assert [f"{where}: {term}" for where, text in found for term in private_terms(text)] == []


def test_a_term_is_found_in_prose_but_not_in_a_name() -> None:
    assert private_terms("The run Goes\n  on.") == ["'Goes on': write resume or continue"]
    assert private_terms("Set `folder`, --data-folders or model.folder; it goes only so far.") == []


def test_the_guides_call_a_participant_by_the_names_of_the_glossary() -> None:
    for path in [ROOT / "README.md", *ROOT.glob("docs/*.md")]:
        prose = NAMES.sub("…", re.sub(r"(?ms)^```.*?^```", "", path.read_text("utf-8")))
        assert not re.findall(r"(?i)\b(?:peer|founder|follower|leader|helper)s?\b", prose), path
