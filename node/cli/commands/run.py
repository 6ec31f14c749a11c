"""`murmura run`: every setting of node.host.config is one of its flags."""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import click

from murmura.node import exit_codes
from murmura.node.host.config import KEYS, Effective, NodeConfig, flag_name, kind_of, load
from murmura.node.host.logs import flush_all

_HELP = {
    "run": "A run file: start that run, or take part in it.",
    "join": "An invite, as `murmura invite` prints it.",
    "new_swarm": "Start alone, even though other peers are known.",
    "private": "Starting a run: only who has an invite may take part.",
    "name": "What others see instead of this node's id, such as attic.",
    "data": "Where the run's text is on this machine.",
    "model": "The run's model on this machine: a folder that save_pretrained wrote, or a name on the Hugging Face hub.",
    "share_text": "Give the run's text to whoever takes part, though the run is public.",
    "fetch_max_mb": "Fetch no more than that of a run's model and text, in MB.",
    "data_folders": "Where a fetched run may name its text; may be repeated.",
    "host": "Host a stage of the model.",
    "train": "Draw microbatches and drive them through the stages.",
    "stage": "Host this stage and no other.",
    "listen": "Address to listen on, a multiaddr; may be repeated.",
    "announce": "Address to tell others instead of those found; may be repeated.",
    "bootstrap": "Address to join through, besides the invite's; may be repeated.",
    "device": "Where the model is computed: auto, cpu, cuda or cuda:1.",
    "threads": "Compute threads (default: all cores but one).",
    "nice": "0 takes an equal share of the machine, 19 what nobody else wants.",
    "memory_max_mb": "Take no new work above this, in MB.",
    "upload_mbit_s": "Bound on what is sent, in Mbit/s.",
    "download_mbit_s": "Bound on what is received, in Mbit/s.",
    "relay": "Carry connections between members that cannot dial each other.",
    "port_map": "Ask the router for a port, so that others can dial this node.",
    "isolated_after_s": "Seconds without a peer before everybody known is dialled again.",
    "drain_s": "Seconds that leaving may take.",
    "notices": "Whose notices that the machine ends to ask for: auto, off, aws, gcp or azure.",
    "notices_address": "Where to ask for notices, when not at 169.254.169.254.",
    "checkpoints": "Write checkpoints, and go on from them after a restart.",
    "checkpoint_every_s": "Seconds between checkpoints, at least.",
    "checkpoint_every_steps": "Steps between checkpoints, instead of seconds; the same at all nodes.",
    "checkpoints_kept": "Checkpoints kept of each part.",
    "checkpoints_kept_days": "Days after which old checkpoints are deleted.",
    "schedule_hours": "Train in these hours only, like 22:00-07:00; may be repeated.",
    "schedule_on_battery": "Train also while the machine runs on its battery.",
    "schedule_idle_load": "Pause while other programs keep more cores than that busy.",
    "http_listen": "Serve metrics, health and a page: a port of loopback, or IP:PORT.",
    "http_hosts": "A name under which the page may be asked for; may be repeated.",
    "transport_metrics_listen": "Serve the transport's own metrics, on loopback: a port.",
    "state_dir": "Where identity and state are kept.",
    "runtime_dir": "Where the control socket is.",
    "log_level": "debug, info, warning or error.",
    "log_format": "text or json.",
}


_METAVARS = {"data_folders": "DIR", "http_hosts": "NAME", "schedule_hours": "HH:MM-HH:MM"}
"""Of flags that may be repeated, where it is no address."""


def _flags(function: Callable[..., Any]) -> Callable[..., Any]:
    defaults = NodeConfig()
    for key in reversed(KEYS):
        kind = kind_of(key)
        name = flag_name(key)
        default = getattr(defaults, key)
        shown = "" if default in ("", None, (), False, True) else f" [default: {_text(default)}]"
        common: dict[str, Any] = {"default": None, "help": _HELP[key] + shown}
        if kind is bool:
            option = click.option(f"{name}/--no-{name[2:]}", key, **common)
        elif kind is tuple:
            metavar = _METAVARS.get(key, "MULTIADDR")
            option = click.option(name, key, multiple=True, metavar=metavar, **common)
        else:
            option = click.option(name, key, type=kind, metavar=kind.__name__.upper(), **common)
        function = option(function)
    return function


def _exit_now() -> NoReturn:
    """End the process without taking the interpreter down in order: with torch loaded that takes seconds of a stop.

    Nothing is lost: the daemon has closed what it had open, and logs are flushed here.
    """
    flush_all()
    os._exit(exit_codes.OK)


def _text(default: Any) -> str:
    return ", ".join(default) if isinstance(default, tuple) else str(default)


def _on_text(effective: Effective, text: str) -> Effective:
    """Return the settings of a node that trains on this text. Raises NodeError."""
    from murmura.node.cli.commands.new import kept_run_file

    config = effective.config
    if config.join or config.run:
        if config.data and config.data != text:
            raise click.UsageError(f"{text} and --data {config.data} both say where the text is")
        changed = dataclasses.replace(config, data=text)
    elif Path(text).suffix.lower() == ".toml":
        changed = dataclasses.replace(config, run=text)
    else:
        file = kept_run_file(text, effective.paths.state_dir / "texts", model=config.model)
        changed = dataclasses.replace(config, run=str(file))
    return dataclasses.replace(effective, config=changed)


@click.command()
@click.option(
    "--config", "config_file", metavar="FILE", help="A settings file other than the usual one."
)
@click.option(
    "--new-epoch",
    is_flag=True,
    help="Of this start alone: go on from the disks of who is back, though a majority is missing.",
)
@click.argument("text", default="")
@_flags
def command(*, config_file: str | None, new_epoch: bool, text: str, **flags: Any) -> None:
    """Be a node, in the foreground, until SIGTERM or `murmura drain`.

    TEXT is a file or a folder of yours: a run on it begins, or goes on (see `murmura new`). With --join it is your copy of the
    run's text. Without any of it this node goes on with the run that it was in last.

    Every flag can also be a line of the settings file or a MURMURA_ variable; `murmura config show` lists them.
    """
    given = {key: value for key, value in flags.items() if value is not None and value != ()}
    from murmura.node.run.last_run import with_last_run

    effective = load(given, config_file=Path(config_file) if config_file else None)
    if effective.config.model:
        from murmura.node.cli.commands.new import model_on_disk

        config = dataclasses.replace(effective.config, model=model_on_disk(effective.config.model))
        effective = dataclasses.replace(effective, config=config)
    if text:
        effective = _on_text(effective, text)
    effective = with_last_run(effective)
    if effective.config.run:
        from murmura.node.run.file import check_wishes, known_here, options_of, read_run_file
        from murmura.node.run.forecast import check_fits

        known = known_here(effective.config, effective.paths)
        run = read_run_file(Path(effective.config.run).expanduser(), known=known)
        check_wishes(run, options_of(effective.config))
        check_fits(run, effective.config)
    from murmura.node.assembly.daemon import run_daemon

    run_daemon(effective, new_epoch=new_epoch)
    _exit_now()


command.help = inspect.cleandoc(command.help or "")
