"""The text, the tokenizer and the new mixtures that the measurements train."""

from __future__ import annotations

import json
import sysconfig
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.pretraining.recipe import write_inputs
from murmura.node.commands.create.architecture import Llama
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.run_file import create_run_file
from murmura.node.machine.host.config import NodeConfig

CONTEXT: Final = 128
_VOCABULARY: Final = 1024
_CHARACTERS: Final = 1_200_000
_BLOCK_CHARACTERS: Final = 4000
_HELD_OUT_EVERY: Final = 16


def write_text(folder: Path, data: Path | None) -> str:
    """Write documents and their tokenizer, and return further text that no run sees."""
    sources = [data] if data else sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = "".join(path.read_text("utf-8", "replace") for path in sources)[:_CHARACTERS]
    blocks = [text[at : at + _BLOCK_CHARACTERS] for at in range(0, len(text), _BLOCK_CHARACTERS)]
    held_out = "".join(blocks[::_HELD_OUT_EVERY])
    del blocks[::_HELD_OUT_EVERY]
    (folder / "training.txt").write_text("".join(blocks))
    write_inputs(folder, folder / "training.txt")
    return held_out


def mixture(*, width: int, layers: int, experts: int) -> Llama:
    return Llama(
        vocabulary=_VOCABULARY, tied=True, width=width, layers=layers, hidden=width, experts=experts
    )


def new_draft(folder: Path, model: Llama, choices: Choices) -> Draft:
    """Return what `murmura new` writes for a mixture on the documents in `folder`."""
    context = choices.context or CONTEXT
    config = model.config(context=context, bos=None, eos=0)
    (folder / "model" / "config.json").write_text(json.dumps(config))
    choices = replace(
        choices,
        name="mixture",
        model=str(folder / "model"),
        shards=False,
        context=context,
        state_dir=str(folder / "state"),
        node=NodeConfig(device="cpu"),
    )
    return Draft(tomllib.loads(create_run_file(str(folder / "text"), choices, lambda note: None)))
