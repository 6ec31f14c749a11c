"""Fetch a model or a dataset that a user has named, unless it is on this machine."""

from __future__ import annotations

from collections.abc import Callable

import click

from murmura.node.errors import ConfigError
from murmura.swarm.data.errors import DataError
from murmura.swarm.hub.client import HubClient, Meter


def say_on_stderr(line: str) -> None:
    click.echo(line, err=True)


def model_on_disk(
    model: str, say: Callable[[str], None] = say_on_stderr, meter: Meter | None = None
) -> str:
    """Return a model's local path, downloading a Hugging Face Hub model first. Raises ConfigError."""
    from murmura.swarm.huggingface.downloading import download_model
    from murmura.swarm.huggingface.hub import is_hub_name

    if not is_hub_name(model):
        return model
    say(f"{model} is not a local directory; fetching it from the Hugging Face Hub")
    try:
        return str(download_model(model, HubClient(say=say, meter=meter)))
    except DataError as error:
        raise ConfigError(str(error)) from error


def data_on_disk(
    place: str,
    subset: str = "",
    split: str = "",
    *,
    say: Callable[[str], None] = say_on_stderr,
    meter: Meter | None = None,
) -> str:
    """Return the location of the data, after fetching a Hugging Face Hub dataset. Raises ConfigError."""
    from murmura.swarm.data.examples.hub import locate

    try:
        return locate(place, subset=subset, split=split, say=say, meter=meter)
    except DataError as error:
        raise ConfigError(str(error)) from error
