"""The model card, as a Markdown renderer reads it."""

import re
import tomllib
from dataclasses import replace
from types import SimpleNamespace

import pytest
import yaml
from markdown_it import MarkdownIt

from murmura.node.stored.history.contributions import unit_of
from murmura.node.stored.history.model_card import is_section_edited, write_credits
from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.report import Entry, summarize
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.data import ScriptDataSpec
from murmura.protocols.run.spec import run_from_plain
from testkit.node.nodes import RUN_TOML

RUN = run_from_plain(tomllib.loads(RUN_TOML))


def card(folder, name, samples=10):
    entries = (Entry(peer=PeerID(b"a" * 38), name=name, samples=samples),)
    assert write_credits(folder, replace(RUN, name=name), 5, entries) == []
    return (folder / "README.md").read_text()


@pytest.mark.parametrize(
    "name", ["<img src=x>", "![a](b)", "`<b>`` *x*", "a | 9", "a\\| 9", "a\n# b", "\\1\\", "`"]
)
def test_a_name_is_only_text(tmp_path, name):
    tokens = MarkdownIt().enable("table").parse(card(tmp_path, name).split("---\n", 2)[2])
    inline = [child for token in tokens for child in token.children or ()]
    assert {child.type for child in inline} == {"text", "code_inline"}
    assert inline[0].content == name.replace("\n", "\\n")
    cells = [tokens[at + 1].content for at, token in enumerate(tokens) if token.type == "td_open"]
    assert cells[2:] == ["1,280", "0"]


def test_another_export_keeps_what_the_user_has_written(tmp_path):
    name = "<!-- murmura:end -->"
    edited = f"Before\n{card(tmp_path, name)}After\n"
    (tmp_path / "README.md").write_text(edited)
    again = card(tmp_path, name, samples=20)
    checksum = re.compile("checksum [0-9a-f]+")
    assert checksum.sub("", again) == checksum.sub("", edited).replace("1,280", "2,560")
    assert not is_section_edited(again.encode())
    assert is_section_edited(again.replace("2,560", "2,561").encode())


def test_a_scripts_work_is_counted_in_steps():
    script = SimpleNamespace(data=ScriptDataSpec(kind="script"), training=RUN.training)
    entries = (Entry(peer=PeerID(b"a" * 38), samples=7 * RUN.training.batch),)
    table = summarize(entries, unit_of(script))
    assert (table["contributors"][0]["accepted"], table["unit"]) == (7, "steps")


def test_a_card_that_cannot_be_written_is_a_warning(tmp_path):
    (tmp_path / "README.md").mkdir()
    assert "without its list" in write_credits(tmp_path, RUN, 5, ())[0]


@pytest.mark.parametrize(
    ("folder", "hub_name", "named"),
    [
        ("models--acme--tiny/snapshots/1", "acme/tiny", "`acme/tiny`"),
        ("tiny", None, "`tiny`"),
        ("f" * 64, None, "received from peers"),
    ],
)
def test_the_base_model_is_named_without_its_path(tmp_path, folder, hub_name, named):
    sizes = {"parameters": 9999, "layers": 4, "width": 8, "vocabulary": 8}
    model = HuggingFaceSpec(
        kind="huggingface", sha256="f" * 64, folder=str(tmp_path / folder), **sizes
    )
    write_credits(tmp_path, replace(RUN, model=model), 5, ())
    _, header, text = (tmp_path / "README.md").read_text().split("---\n", 2)
    assert yaml.safe_load(header).get("base_model") == hub_name
    assert f"Base model: {named} (hash `{model.sha256}`)" in text


def test_a_model_from_scratch_has_no_base_model(tmp_path):
    folder = tmp_path / "models--acme--tiny/snapshots/1"
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    sizes = {"parameters": 9999, "layers": 4, "width": 8, "vocabulary": 8}
    model = HuggingFaceSpec(kind="huggingface", sha256="f" * 64, folder=str(folder), **sizes)
    assert write_credits(tmp_path, replace(RUN, model=model), 5, (), validation_loss=1.5) == []
    card = (tmp_path / "README.md").read_text()
    assert "The model has 9,999 parameters. The validation loss is 1.500." in card
    assert "trained from scratch" in card
    assert "acme/tiny" not in card
