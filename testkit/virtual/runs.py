"""Run files as `murmura new` writes them."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from murmura.protocols.run import RunSpec, run_from_plain


def new_file(data: Path, keys: dict[str, int], **choices: Any) -> str:
    """Return what `murmura new` writes, with a fixed model size and a larger evaluation."""
    text = create_run_file(str(data.absolute()), Choices(name="scaling", **choices), lambda _: None)
    return edited(text, **keys)


def edited(text: str, **keys: float) -> str:
    for key, value in keys.items():
        text, found = re.subn(rf"(?m)^{key} = .*$", f"{key} = {value}", text)
        if found != 1:
            raise ValueError(f"the run file has no key {key}: is the text too short?")
    return text


def parsed(text: str) -> RunSpec:
    return run_from_plain(tomllib.loads(text))
