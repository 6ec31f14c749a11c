"""Selects the run for the data that a command names."""

from __future__ import annotations

from pathlib import Path

import click

from murmura.node.commands.cli.changed_run import (
    run_file_for_text,
    run_file_to_use,
)
from murmura.node.commands.cli.options import confirming
from murmura.node.commands.cli.setting_options import READING, implying
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.hub import hub_name
from murmura.node.commands.create.kept import kept_path, kept_run_file
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.stored.run_file.reading import (
    data_place,
    read_run_file,
    written_data_key,
    written_pattern,
)
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.hub.client import Meter


def own_copy(config: NodeConfig, text: str, meter: Meter | None = None) -> str:
    """Return the location of an existing run's data, downloading a hub dataset. Raises ConfigError."""
    from murmura.swarm.inputs.data.errors import DataError
    from murmura.swarm.inputs.data.examples.card import SubsetError
    from murmura.swarm.inputs.data.examples.hub import SNAPSHOT, locate

    text = hub_name(text, "dataset")
    source = SNAPSHOT.fullmatch(written_data_key(config, "pattern"))
    is_source = source and text == f"{source[1]}/{source[2]}" and not Path(text).parent.is_dir()
    try:
        return locate(
            f"{text}@{source[3]}" if source and is_source else text,
            subset=config.subset or written_data_key(config, "subset"),
            split=config.split or written_data_key(config, "train_split"),
            meter=meter,
        )
    except DataError as error:
        if isinstance(error, SubsetError) and not config.run:
            raise ConfigError(
                f"{text} has several subsets, and an invite does not say which one the run uses",
                "download the dataset and pass its directory, or add the run file with --run FILE",
            ) from error
        raise ConfigError(str(error)) from error


def on_text(
    effective: EffectiveSettings, text: str, *, start_over: bool = False, meter: Meter | None = None
) -> EffectiveSettings:
    """Return the settings of a node that trains on this text. Raises NodeError."""
    config = effective.config
    has_run_flag = config.run and effective.setting("run").is_typed
    if Path(text).suffix.lower() == ".toml" and not has_run_flag:
        return implying(effective, run=text)
    if effective.setting("data").is_configured:
        effective = implying(effective, data="")
    if config.join or config.run:
        if effective.config.data not in ("", text):
            raise click.UsageError(
                f"{text} and --data {config.data} conflict; pass only one of them"
            )
        return implying(effective, data=own_copy(config, text, meter))
    choices = Choices(
        model=config.model,
        no_owner=False,
        confirm=confirming(),
        **{key: getattr(config, key) for key in READING},
    )
    return on_generated_run(effective, text, choices, start_over=start_over, meter=meter)


def without_reading_options(effective: EffectiveSettings) -> EffectiveSettings:
    """A generated run file has taken them over."""
    return effective.with_values("default", **{key: getattr(NodeConfig(), key) for key in READING})


def on_generated_run(
    effective: EffectiveSettings,
    text: str,
    choices: Choices,
    *,
    start_over: bool,
    meter: Meter | None,
) -> EffectiveSettings:
    """Select the run of this text and these choices, creating it the first time. Raises NodeError."""
    effective = without_reading_options(effective)
    texts = effective.paths.generated_runs
    kept = kept_path(text, texts, choices=choices)
    if choices.stated and not kept.exists():
        amended = None
    else:
        amended = run_file_for_text(text, kept, effective.paths, start_over=start_over)
    before = kept.read_bytes() if kept.exists() else b""
    file = amended or kept_run_file(text, texts, choices=choices, meter=meter)
    effective = implying(effective, run=str(file))
    # Unless it was just replaced, it may be edited, or repeat a run that had its own file.
    if amended is None and before in (b"", file.read_bytes()):
        run = read_run_file(file, known=lambda _: True)
        return unless_edited(effective, run, start_over=start_over)
    return effective


def unless_edited(
    effective: EffectiveSettings, run: RunSpec, *, start_over: bool
) -> EffectiveSettings:
    """Compare a run file with the run that has trained here. Raises NodeError."""
    config = effective.config
    given = Path(config.run).expanduser()
    file = run_file_to_use(given, run, effective.paths, start_over=start_over)
    if file == given:
        return effective
    origin = effective.setting("run").origin
    if not config.data:
        place = data_place(config) or written_pattern(config)
        effective = effective.with_values(origin, data=place)
    return effective.with_values(origin, run=str(file))
