"""A run file that `murmura new` writes is a run, whatever the text and the machine."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.create.byte_model import BATCH, SIZES, _tokens_for, size_for
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.kept import kept_run_file
from murmura.node.commands.create.length import AUTOMATIC, HOURS
from murmura.node.commands.create.run_file import name_of
from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.hardware import FLOPS_PER_CORE
from murmura.protocols.run import ByteTransformerSpec, run_from_plain
from testkit.node.create.findings import findings


@seed(1)
@given(
    name=st.text(min_size=1, max_size=64),
    place=st.text(min_size=1, max_size=200),
    text_bytes=st.integers(1024, 1 << 34),
    cores=st.integers(1, 256),
)
def test_it_is_a_run_with_the_name_and_place_that_were_given(
    name: str, place: str, text_bytes: int, cores: int
) -> None:
    found = findings(tokens=text_bytes, cores=cores, pattern=place)
    text = draft_run(Choices(name=name), found).text()
    run = run_from_plain(tomllib.loads(text))
    assert (run.name, run.mode, run.data.pattern) == (name, "collective", place)  # type: ignore[union-attr]
    assert run.optimizer.warmup_steps < run.training.steps


@pytest.mark.parametrize(
    ("text_bytes", "cores", "width"),
    [(20_000, 4, 64), (1_000_000, 4, 128), (30_000_000, 4, 192), (1 << 30, 64, 256)],
)
def test_more_text_and_more_cores_make_a_larger_model(
    text_bytes: int, cores: int, width: int
) -> None:
    assert size_for(text_bytes, cores).width == width


@pytest.mark.parametrize("size", SIZES)
def test_the_numbers_of_a_model_are_counted_as_they_are(size: object) -> None:
    from murmura.swarm.inputs.kinds.models.registry import build_stage

    spec = ByteTransformerSpec(layers=size.layers, width=size.width, heads=size.heads)  # type: ignore[attr-defined]
    counted = sum(parameter.numel() for parameter in build_stage(spec, 1, 0, 0).parameters())
    assert size.parameters == pytest.approx(counted, rel=0.05)  # type: ignore[attr-defined]


def test_one_machine_trains_it_in_some_hours() -> None:
    for text_bytes in (10_000, 10**6, 10**8):
        for cores in (1, 4, 32):
            size = size_for(text_bytes, cores)
            steps = _tokens_for(size, text_bytes, cores, AUTOMATIC) // (BATCH * 128)
            flops = 6 * size.parameters * steps * BATCH * 128
            assert flops <= 3600 * HOURS * cores * FLOPS_PER_CORE


@pytest.mark.parametrize(
    ("place", "name"),
    [
        ("/a/letters/", "letters"),
        ("notes.txt", "notes"),
        ("/books/*.txt", "my text"),
        ("/", "my text"),
    ],
)
def test_a_run_is_called_like_its_text(place: str, name: str) -> None:
    assert name_of(place) == name


@pytest.mark.parametrize("own_data", [False, True])
def test_less_text_than_one_sequence_is_refused(tmp_path: Path, own_data: bool) -> None:
    (tmp_path / "a.txt").write_text("hello")
    with pytest.raises(ConfigError, match="too few"):
        run_file_for(str(tmp_path), own_data=own_data)


def test_a_kept_run_file_is_replaced_for_new_text_but_not_for_new_comments(tmp_path: Path) -> None:
    text = tmp_path / "a.txt"
    text.write_text("some text" * 99)
    kept = kept_run_file(str(text), tmp_path / "texts")
    edited = re.sub(r"(?m)^sha256.*", r"\g<0>  # another comment", kept.read_text())
    kept.write_text(edited)
    assert kept_run_file(str(text), kept.parent).read_text() == edited
    text.write_text("other text" * 99)
    assert kept_run_file(str(text), kept.parent).read_text() != edited
