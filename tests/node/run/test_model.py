"""Exported models of every mode that trains on text write text, on the command line and in a program."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner

import murmura
from murmura.moe.trunk.model import build_local
from murmura.node.commands.cli.commands.generate import command
from murmura.node.errors import ConfigError
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import ByteTransformerSpec, MlpSpec
from murmura.protocols.schema import encode
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.results.export.single_file import write_tensors

MODEL = ByteTransformerSpec(layers=2, width=16, heads=2, context=16)
MOE = MoeSpec(grid=(2, 2), k=1, hidden=16)


def exported(path: Path, **about: Any) -> Path:
    module = build_local(MODEL, MOE, 3) if "moe" in about else build_stage(MODEL, 1, 0, 3)
    facts = {"model": encode(MODEL), "run": "letters", "step": 7, **about}
    write_tensors(path, {name: p.detach() for name, p in module.named_parameters()}, facts)
    return path


@pytest.mark.parametrize("about", [{}, {"moe": encode(MOE)}], ids=["whole", "moe"])
def test_a_model_writes_the_same_text_for_the_same_seed(
    tmp_path: Path, about: dict[str, Any]
) -> None:
    file = exported(tmp_path / "model", **about)
    model = murmura.load_model(file)
    assert (model.run, model.step, model.context) == ("letters", 7, 16)
    text = model.generate("Dear", length=12, seed=1)
    assert text.startswith("Dear")
    assert text == model.generate("Dear", length=12, seed=1)
    assert model.module(torch.zeros(1, 5, dtype=torch.uint8)).shape == (1, 5, 256)
    shown = CliRunner().invoke(command, [str(file), "Dear", "--length", "12", "--seed", "1"])
    assert shown.exit_code == 0, shown.output
    assert shown.output.startswith("Dear")
    assert shown.output.removesuffix("\n").replace("\n", "").isprintable()


@pytest.mark.parametrize(
    ("about", "says"),
    [
        ({"model": encode(MlpSpec(kind="mlp"))}, "cannot generate text"),
        ({"model": {"kind": "nothing-here"}}, "not installed here"),
        ({"model": {"kind": "byte-transformer", "width": 32}}, "not the parameters"),
        ({"model": 3}, "not a model exported by murmura"),
        ({"moe": {"grid": [9]}}, "not the parameters"),
        ({"moe": {"grid": "x"}}, "moe"),
    ],
)
def test_what_cannot_write_is_named(tmp_path: Path, about: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        murmura.load_model(exported(tmp_path / "model", **about))


def test_a_file_of_before_that_names_no_network_is_named(tmp_path: Path) -> None:
    write_tensors(tmp_path / "model", {}, {"run": "letters"})
    with pytest.raises(ConfigError, match="its architecture"):
        murmura.load_model(tmp_path / "model")
    with pytest.raises(ConfigError, match="no file"):
        murmura.load_model(tmp_path / "nowhere")
    (tmp_path / "text").write_text(json.dumps({}))
    with pytest.raises(ConfigError, match="not a model"):
        murmura.load_model(tmp_path / "text")
