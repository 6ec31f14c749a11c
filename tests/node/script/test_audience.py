"""The runs that scripts start, and the keywords that the manual offers for them."""

import ast
import inspect
import re
from pathlib import Path

import pytest
import torch

import murmura
from murmura.node.errors import ConfigError
from murmura.protocols.ids import RunID
from murmura.protocols.network.invite import Invite, invite_from_text

ROOT = Path(__file__).parents[3]
LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
PAGES = [ROOT / "README.md", ROOT / "examples/README.md", *sorted(ROOT.glob("docs/**/*.md"))]


def keywords_of(name):
    names = {name, "attach"} if name == "TrainerCallback" else {name}  # it passes the others on
    return {key for each in names for key in inspect.signature(getattr(murmura, each)).parameters}


def calls_in(page):
    """Yield the public name and the keywords of each call in a page's code."""
    for block, span in re.findall(r"(?s)```python\n(.*?)```|`(murmura\.[^`]+)`", page.read_text()):
        try:
            nodes = ast.walk(ast.parse(block or span))
        except SyntaxError:  # a signature
            continue
        for call in (node for node in nodes if isinstance(node, ast.Call)):
            if match := re.fullmatch(r"murmura\.(\w+)", ast.unparse(call.func)):
                yield match[1], {keyword.arg for keyword in call.keywords if keyword.arg}


def test_the_calls_in_the_manual_match_the_signatures():
    calls = [call for page in PAGES for call in calls_in(page)]
    assert {"attach", "join", "TrainerCallback"} <= {name for name, _ in calls}
    assert not [(name, keys) for name, keys in calls if keys - keywords_of(name)]


def test_a_keyword_in_the_guide_belongs_to_what_its_section_uses():
    unknown = {}
    for section in (ROOT / "docs/own-loop.md").read_text().split("\n## "):
        names = set(re.findall(r"\w+", section)) & {*murmura.__all__, "TrainerCallback"}
        known = {key for name in names if has_signature(name) for key in keywords_of(name)}
        if keys := set(re.findall(r"`(\w+)=[^`]*`", section)) - known:
            unknown[section.partition("\n")[0]] = keys
    assert not unknown


def has_signature(name):
    value = getattr(murmura, name)
    return callable(value) and not (isinstance(value, type) and issubclass(value, Exception))


def test_a_script_that_asks_for_a_private_run_does_not_join_a_public_one():
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    public = Invite(run=RunID(bytes(32))).to_text()
    with pytest.raises(ConfigError, match="to a public run"):
        murmura.attach(optimizer, public, model=model, listen=LOOPBACK, private=True)


@pytest.mark.process
@pytest.mark.guard
@pytest.mark.parametrize(
    ("options", "audience"),
    [({}, "private"), ({"private": True}, "private"), ({"private": False}, "public")],
)
def test_attach_starts_a_private_run_unless_told_otherwise(options, audience, capsys):
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    attached = murmura.attach(optimizer, model=model, listen=LOOPBACK, **options)
    try:
        assert bool(invite_from_text(attached.invite).run_key) == (audience == "private")
    finally:
        attached.leave()
    assert f"the run is {audience}" in capsys.readouterr().out
