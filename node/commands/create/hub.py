"""Fetch a model or a dataset that a user has named, unless it is on this machine."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

import click

from murmura.node.errors import ConfigError
from murmura.protocols.learning.notes import Say, Topic
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.hub.client import HubClient, Meter

_URL: Final = re.compile(
    r"(?:https?://)?(?:www\.)?(?:huggingface|hf)\.co/(?P<dataset>datasets/)?"
    r"(?P<name>[\w.-]+/[\w.-]+)(?:/tree/(?P<revision>[\w.-]+)|/viewer)?(?P<rest>[^?#]*).*",
    re.ASCII,
)


def hub_name(place: str, kind: Literal["model", "dataset"]) -> str:
    """Return the name in the URL of a Hub page, and anything else unchanged. Raises ConfigError."""
    if not (url := _URL.fullmatch(place.strip())):
        return place
    name = url["name"]
    if bool(url["dataset"]) != (kind == "dataset"):
        raise ConfigError(
            f"the Hub page of {name} is not that of a {kind}",
            "the usual form is `murmura train DATASET --model MODEL`",
        )
    revision = "" if url["revision"] in (None, "main") else f"@{url['revision']}"
    if url["rest"].strip("/") or (revision and kind == "model"):
        raise ConfigError(
            f"this URL names a part or a version of {name}",
            f"pass {name} for all of it, or download what you need and pass its path",
        )
    return name + revision


def say_on_stderr(line: str) -> None:
    click.echo(line, err=True)


def model_on_disk(
    model: str,
    say: Say = say_on_stderr,
    meter: Meter | None = None,
    check: Callable[[Path], None] = lambda _: None,
) -> str:
    """Return a model's local path, downloading a Hugging Face Hub model first. Raises ConfigError.

    Args:
      check: see `download_model`.
    """
    from murmura.swarm.inputs.huggingface.downloading import download_model
    from murmura.swarm.inputs.huggingface.hub import find_fetched, is_hub_name

    if not is_hub_name(model := hub_name(model, "model")):
        return model
    try:
        if find_fetched(model) is None:
            note = f"{model} is not a local directory; fetching it from the Hugging Face Hub"
            say(Topic.DOWNLOAD.progress(note))
        return str(download_model(model, HubClient(say=say, meter=meter), check))
    except DataError as error:
        raise ConfigError(str(error)) from error


def data_on_disk(
    place: str,
    subset: str = "",
    split: str = "",
    *,
    say: Say = say_on_stderr,
    meter: Meter | None = None,
) -> str:
    """Return the location of the data, after fetching a Hugging Face Hub dataset. Raises ConfigError."""
    from murmura.swarm.inputs.data.examples.hub import locate

    try:
        return locate(hub_name(place, "dataset"), subset=subset, split=split, say=say, meter=meter)
    except DataError as error:
        raise ConfigError(str(error)) from error
