"""One command-line option for each setting of `node.machine.host.config`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from murmura.node.commands.cli.grouped import GroupedOption
from murmura.node.machine.host.config import (
    KEYS,
    EffectiveSettings,
    NodeConfig,
    flag_name,
    kind_of,
    load,
)

RESTARTS = "Restarts (see `murmura help troubleshooting`)"
OWN_DATA = "Reading the data of a new run, or your own (see `murmura help own-data`)"
END = "The end of the run (see `murmura help runs`)"
_SETTINGS = {
    "Common options": {
        "join": ("INVITE", "Join a run with an invite from `murmura invite`."),
        "run": ("FILE", "Start or join the run of this run file, or resume a run by name."),
        "follow": ("", "Also take part in the later runs of this run's owner."),
        "private": ("", "Whether joining a new run requires its invite. [default: private]"),
        "name": ("NAME", "Name shown to peers instead of this node's ID, e.g. attic."),
        "device": (
            "DEVICE",
            "Compute device: auto, cpu, mps, cuda, cuda:N, a list of them, or all.",
        ),
        "http_listen": (
            "[IP:]PORT",
            "Serve metrics, health checks and the status page; IP defaults to loopback.",
        ),
        "state_dir": ("DIR", "Directory for the node's identity and state; one for each node."),
    },
    END: {
        "finish_wait_s": ("SECONDS", "Time for connected members to get the final model."),
        "deliver": ("", "Stay idle until an absent owner has the model; `join` does by default."),
    },
    "Data and model": {
        "data": ("PATH", "Local path of the run's data."),
        "model": (
            "MODEL",
            "The run's model: a save_pretrained directory or a Hugging Face Hub name.",
        ),
        "share_text": ("", "Send the training text to peers even if the run is public."),
        "use_hub_token": ("", "Use your Hugging Face token for what a joined run names."),
        "fetch_max_mb": ("MB", "Download limit for the run's model and text."),
        "shard_cache_mb": ("MB", "Disk space for the shards of a corpus."),
        "data_folders": ("DIR", "Directory in which a run fetched from peers may read text."),
    },
    OWN_DATA: {
        "column": ("NAME", "Column of a table to read as plain text."),
        "prompt_column": ("NAME", "Column with the user's message."),
        "answer_column": ("NAME", "Column with the answer."),
        "system_column": ("NAME", "Column with the system prompt."),
        "messages_column": ("NAME", "Column with a list of messages."),
        "subset": ("NAME", "Configuration of a dataset that has several."),
        "split": ("NAME", "Split to train on, or `all`."),
        "encoding": ("NAME", "Encoding of non-Unicode files, e.g. cp1252."),
    },
    "Compute": {
        "threads": ("N", "Compute threads. [default: all cores but one]"),
        "nice": ("N", "CPU niceness, from 0 (equal share) to 19 (idle time only)."),
        "cpu_bfloat16": ("", "Train in bfloat16 on a CPU that has instructions for it."),
        "float16": ("", "Train in float16 on a GPU such as a T4, V100 or RTX 20."),
        "compile": ("", "Use torch.compile after 15 minutes of training."),
        "memory_max_mb": (
            "MB",
            "Fit the run in this much memory, and accept no new work above it.",
        ),
        "transport_memory_max_mb": ("MB", "Restart the transport if its memory use exceeds this."),
    },
    "Role": {
        "host": ("", "Host a stage, experts or the whole model."),
        "train": ("", "Read the data and compute training steps."),
        "stage": ("N", "Join with this stage; the run may move the node."),
        "generate": ("", "Let members generate text through the hosted stage."),
        "generate_cache_mb": ("MB", "Memory limit for the KV caches of generation requests."),
    },
    "Network": {
        "listen": ("MULTIADDR", "Address to listen on."),
        "announce": ("MULTIADDR", "Address to advertise instead of the detected ones."),
        "bootstrap": ("MULTIADDR", "Peer to join through, in addition to the invite's."),
        "upload_mbit_s": ("N", "Upload bandwidth limit in Mbit/s."),
        "download_mbit_s": ("N", "Download bandwidth limit in Mbit/s."),
        "traffic_gb_month": ("GB", "Pause after this much traffic in a calendar month."),
        "relay": ("", "Relay traffic for members that cannot connect directly."),
        "relay_token": ("TOKEN", "Meet at the `murmura relay` with this token, or `off`."),
        "internet": ("", "Meet members in other homes, with STUN and a port mapping."),
        "public_ip": ("IP", "The router's public address, for invites and reply codes."),
        "stun": ("HOST[:PORT]", "STUN server to ask for that address."),
        "port_map": ("", "Ask the router to forward a port to this node (UPnP, NAT-PMP)."),
        "isolated_after_s": ("SECONDS", "Redial all known peers after this long without one."),
    },
    "Checkpoints": {
        "checkpoints": ("", "Save checkpoints and resume from them after a restart."),
        "checkpoint_every_s": ("SECONDS", "Minimum time between checkpoints."),
        "checkpoint_every_steps": ("N", "Save every N steps instead; use the same N on all nodes."),
        "checkpoints_kept": ("N", "Checkpoints to keep for each part of the model."),
        "checkpoints_older_mb": ("MB", "Disk space for older checkpoints, kept at doubling ages."),
        "checkpoints_kept_days": ("DAYS", "Delete older checkpoints, except the newest."),
    },
    RESTARTS: {
        "new_swarm": ("", "Restart this run at step 0, alone, and set its checkpoints aside."),
    },
    "Schedule and shutdown": {
        "schedule_hours": ("HH:MM-HH:MM", "Train only during these hours, e.g. 22:00-07:00."),
        "schedule_on_battery": ("", "Train on battery power."),
        "schedule_idle_load": ("CORES", "Pause while other programs use more cores than this."),
        "schedule_gpu_mb": ("MB", "Pause while other programs use more GPU memory than this."),
        "schedule_programs": ("NAME", "Pause while this program is running."),
        "keep_awake": ("", "Keep the machine from sleeping while it trains."),
        "stall_timeout_s": ("SECONDS", "Fail liveness after this long without progress."),
        "drain_s": ("SECONDS", "Timeout for a graceful shutdown."),
        "notices": (
            "PROVIDER",
            "Cloud provider to poll for preemption notices: auto, off, aws, gcp or azure.",
        ),
        "notices_address": ("URL", "Metadata server to poll instead of 169.254.169.254."),
    },
    "Monitoring": {
        "page": ("", "Serve a control page on loopback; `murmura status --page` prints its link."),
        "tensorboard_dir": ("DIR", "Write metrics for TensorBoard to this directory."),
        "http_hosts": ("NAME", "Additional host name that the status page accepts."),
        "transport_metrics_listen": (
            "PORT",
            "Serve the transport's own metrics on this loopback port.",
        ),
        "log_level": ("LEVEL", "Log level: debug, info, warning or error."),
        "log_format": ("FORMAT", "Log format: text or json."),
    },
    "Files": {
        "runtime_dir": ("DIR", "Directory for the control socket."),
    },
}
"""Help heading -> setting -> (metavar, help)."""
READING = tuple(_SETTINGS[OWN_DATA])
"""The settings that say how data is read. `murmura new` has them too."""


def setting_options(
    listed: Collection[str] = KEYS, *, without: Collection[str] = ()
) -> Callable[..., Any]:
    """Return a decorator that adds one option for each setting. The help has the `listed` ones."""
    return partial(_flags, listed, without)


def _flags(
    listed: Collection[str], without: Collection[str], function: Callable[..., Any]
) -> Callable[..., Any]:
    for heading, settings in reversed(_SETTINGS.items()):
        for key, (metavar, text) in reversed(settings.items()):
            if key in without:
                continue
            kind = kind_of(key)
            function = click.option(
                *_declarations(key),
                key,
                cls=GroupedOption,
                heading=heading,
                hidden=key not in listed,
                type=str if kind is tuple else kind,
                multiple=kind is tuple,
                default=None,  # so that the environment and the settings file apply
                metavar=metavar or None,
                help=text + (" Repeatable." if kind is tuple else "") + _default_note(key),
            )(function)
    return function


def _declarations(key: str) -> tuple[str, ...]:
    name = flag_name(key)
    if key == "private":
        return "--private/--public", " /--no-private"
    return (f"{name}/--no-{name[2:]}" if kind_of(key) is bool else name,)


def _default_note(key: str) -> str:
    default = getattr(NodeConfig(), key)
    if isinstance(default, tuple):
        default = ", ".join(default)
    return f" [default: {'on' if default is True else default}]" if default else ""


config_option = click.option(
    "--config",
    "config_file",
    cls=GroupedOption,
    heading="Files",
    metavar="FILE",
    help="Settings file to use instead of the default.",
)
stay_option = click.option(
    "--stay",
    cls=GroupedOption,
    heading=END,
    is_flag=True,
    help="Stay online after the run, e.g. to chat through a pipeline's stages.",
)


def typed_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if value is not None and value != ()}


def load_settings(flags: Mapping[str, Any], config_file: str | None) -> EffectiveSettings:
    """Raises ConfigError."""
    return load(typed_options(flags), config_file=Path(config_file) if config_file else None)


def implying(effective: EffectiveSettings, **settings: Any) -> EffectiveSettings:
    """Apply settings that follow from the command line."""
    return effective.with_values("flag TEXT", **settings)


def defaulting(effective: EffectiveSettings, **settings: Any) -> EffectiveSettings:
    """Apply a command's own defaults."""
    unset = [key for key in settings if effective.setting(key).origin == "default"]
    return implying(effective, **{key: settings[key] for key in unset})
