"""`murmura run`: every setting of node.machine.host.config is one of its flags."""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.machine.host.config import (
    KEYS,
    EffectiveSettings,
    NodeConfig,
    flag_name,
    kind_of,
    load,
)
from murmura.node.machine.host.logs import flush_all
from murmura.protocols.run import RunSpec
from murmura.swarm.hub.client import Meter

_RESTARTS = "Restarts (see `murmura help troubleshooting`)"
_OWN_DATA = "Your own data (see `murmura help own-data`)"
_END = "The end of the run (see `murmura help runs`)"
_SETTINGS = {
    "Common options": {
        "join": ("INVITE", "Join a run with an invite from `murmura invite`."),
        "run": ("FILE", "Start or join the run of this run file, or resume a run by name."),
        "follow": ("", "Also take part in the later runs of this run's owner."),
        "private": ("", "When starting a run, require an invite to join it."),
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
    _END: {
        "finish_wait_s": ("SECONDS", "Time for connected members to get the final model."),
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
    _OWN_DATA: {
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
        "memory_max_mb": ("MB", "Accept no new work while memory use exceeds this."),
        "transport_memory_max_mb": ("MB", "Restart the transport if its memory use exceeds this."),
    },
    "Role": {
        "host": ("", "Host a stage of the model."),
        "train": ("", "Sample microbatches and send them through the stages."),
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
    _RESTARTS: {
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


def setting_options(listed: Collection[str] = KEYS) -> Callable[..., Any]:
    """Return a decorator that adds one option for each setting. The help has the `listed` ones."""
    return partial(_flags, listed)


def _flags(listed: Collection[str], function: Callable[..., Any]) -> Callable[..., Any]:
    for heading, settings in reversed(_SETTINGS.items()):
        for key, (metavar, text) in reversed(settings.items()):
            kind = kind_of(key)
            name = flag_name(key)
            function = click.option(
                f"{name}/--no-{name[2:]}" if kind is bool else name,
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


@dataclasses.dataclass(frozen=True, slots=True)
class Launcher:
    """The process in which the daemon runs. A simulation passes its own to `entry.run`."""

    environ: Mapping[str, str]
    launch: Callable[..., None]
    """Takes the arguments of `run_daemon`."""


def _launch(effective: EffectiveSettings, **options: Any) -> None:
    from murmura.node.daemon.assembly.daemon import run_daemon
    from murmura.node.machine.host.gpu_memory import gpu_memory_bytes

    gpu_memory_bytes(effective.config.device)  # cached for the event loop
    run_daemon(effective, **options)
    _exit_now()


def _exit_now() -> NoReturn:
    """Exit without interpreter finalization, which takes seconds once torch is loaded.

    Nothing is lost: the daemon has closed its resources, and logs are flushed here.
    """
    flush_all()
    os._exit(exit_codes.OK)


def _default_note(key: str) -> str:
    default = getattr(NodeConfig(), key)
    if isinstance(default, tuple):
        default = ", ".join(default)
    return f" [default: {'on' if default is True else default}]" if default else ""


def _own_copy(config: NodeConfig, text: str, meter: Meter | None = None) -> str:
    """Return the location of an existing run's data, downloading a hub dataset. Raises ConfigError."""
    from murmura.node.errors import ConfigError
    from murmura.node.stored.run_file.reading import written_data_key
    from murmura.swarm.data.errors import DataError
    from murmura.swarm.data.examples.card import SubsetError
    from murmura.swarm.data.examples.hub import SNAPSHOT, locate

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


def _on_text(
    effective: EffectiveSettings, text: str, *, start_over: bool = False, meter: Meter | None = None
) -> EffectiveSettings:
    """Return the settings of a node that trains on this text. Raises NodeError."""
    from murmura.node.commands.cli.changed_run import run_file_for_text
    from murmura.node.commands.create.kept import kept_path, kept_run_file
    from murmura.node.stored.run_file.reading import read_run_file

    config = effective.config
    has_run_flag = config.run and effective.setting("run").is_typed
    if Path(text).suffix.lower() == ".toml" and not has_run_flag:
        return _with(effective, run=text)
    if effective.setting("data").is_configured:
        effective = _with(effective, data="")
    if config.join or config.run:
        if effective.config.data not in ("", text):
            raise click.UsageError(
                f"{text} and --data {config.data} conflict; pass only one of them"
            )
        return _with(effective, data=_own_copy(config, text, meter))
    texts = effective.paths.generated_runs
    kept = kept_path(text, texts, model=config.model)
    if config.model and not kept.exists():
        amended = None
    else:
        amended = run_file_for_text(text, kept, effective.paths, start_over=start_over)
    before = kept.read_bytes() if kept.exists() else b""
    file = amended or kept_run_file(text, texts, model=config.model, meter=meter)
    effective = _with(effective, run=str(file))
    # Unless it was just replaced, it may be edited, or repeat a run that had its own file.
    if amended is None and before in (b"", file.read_bytes()):
        run = read_run_file(file, known=lambda _: True)
        return _unless_edited(effective, run, start_over=start_over)
    return effective


def _unless_edited(
    effective: EffectiveSettings, run: RunSpec, *, start_over: bool
) -> EffectiveSettings:
    """Compare a run file with the run that has trained here. Raises NodeError."""
    from murmura.node.commands.cli.changed_run import run_file_to_use
    from murmura.node.stored.run_file.reading import data_place, written_pattern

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


def _with(effective: EffectiveSettings, **settings: Any) -> EffectiveSettings:
    """Apply settings that follow from the command line."""
    return effective.with_values("flag TEXT", **settings)


def _checked(
    effective: EffectiveSettings, *, is_file: bool, start_over: bool
) -> tuple[EffectiveSettings, RunSpec | None]:
    """Read the run file, if there is one, and check the settings against it. Raises NodeError."""
    if not effective.config.run:
        return effective, None
    from murmura.node.stored.forecast.memory import check_fits
    from murmura.node.stored.run.own_files import reading_options
    from murmura.node.stored.run_file.reading import (
        check_node_options,
        known_here,
        options_of,
        read_run_file,
    )
    from murmura.node.stored.team.entering import is_team_run

    known = known_here(effective.config, effective.paths)
    run = read_run_file(Path(effective.config.run).expanduser(), known=known)
    if not effective.config.join and is_file:
        effective = _unless_edited(effective, run, start_over=start_over)
    reading_options(effective.config, run)
    if is_team_run(effective):
        return effective, run  # the node becomes a helper if it cannot train
    check_node_options(run, options_of(effective.config))
    if not effective.config.yields_to_programs:  # otherwise it is checked once they have ended
        check_fits(run, effective.config)
    return effective, run


@click.command(cls=GroupedCommand)
@click.argument("text", default="")
@setting_options()
@click.option(
    "--export",
    cls=GroupedOption,
    heading=_END,
    metavar="PATH",
    type=click.Path(),
    help="Write the final model to PATH, like `murmura export`. PATH is checked before training.",
)
@click.option(
    "--exit-when-done",
    cls=GroupedOption,
    heading=_END,
    is_flag=True,
    help="Exit when the run has finished, and with 0 only if any export is complete.",
)
@click.option(
    "--config",
    "config_file",
    cls=GroupedOption,
    heading="Files",
    metavar="FILE",
    help="Settings file to use instead of the default.",
)
@click.option(
    "--new-epoch",
    cls=GroupedOption,
    heading=_RESTARTS,
    is_flag=True,
    help="Resume from the available nodes' checkpoints without a quorum (this start only).",
)
@click.option(
    "--start-over",
    cls=GroupedOption,
    heading=_RESTARTS,
    is_flag=True,
    help="If the run file or the text has changed, start a new run instead of amending the old one.",
)
@click.option(
    "--yes",
    cls=GroupedOption,
    heading=_OWN_DATA,
    is_flag=True,
    help="Do not ask before new data enters a run, although the command does not name both.",
)
def command(
    *,
    config_file: str | None,
    new_epoch: bool,
    start_over: bool,
    text: str,
    yes: bool = False,
    export: str | None = None,
    exit_when_done: bool = False,
    **flags: Any,
) -> None:
    """Run a node in the foreground until Ctrl-C, SIGTERM or `murmura stop`.

    TEXT is a file or directory to train on: this starts a run on it, or resumes that run (see
    `murmura new`). Its run file is generated once and kept in the state directory. TEXT can also
    be a .toml run file, or a name from `murmura runs`. With --join or --run, it is your copy of
    the run's text, or your own data if the run takes that. With none of these, the node
    resumes its last run, with most flags of its last start; it lists them.

    Settings can also come from the settings file or MURMURA_* environment variables; `murmura
    config show` lists them. To ignore an invite that is stored there, pass --join "".
    """
    given = {key: value for key, value in flags.items() if value is not None and value != ()}
    from murmura.node.commands.cli.consent import check_starting_options, choice_of, confirm_data
    from murmura.node.commands.cli.named_run import with_named_run
    from murmura.node.daemon.completion.job import Job
    from murmura.node.machine.lifecycle.hub_limits import startup_meter
    from murmura.node.stored.run.last_run import NAMED, RESTARTED, last_run_of, with_last_run
    from murmura.node.stored.run.own_files import reading_options
    from murmura.node.stored.team.entering import is_team_run, with_team_run

    effective = load(given, config_file=Path(config_file) if config_file else None)
    reading_options(effective.config)
    if effective.config.model:
        from murmura.node.commands.create.hub import model_on_disk

        with startup_meter(effective.config, effective.paths.state_dir) as meter:
            model = model_on_disk(effective.config.model, meter=meter)
        config = dataclasses.replace(effective.config, model=model)
        effective = dataclasses.replace(effective, config=config)
    launcher = click.get_current_context().find_object(Launcher) or Launcher(os.environ, _launch)
    is_restart = launcher.environ.get(RESTARTED, "") == str(last_run_of(effective.paths))
    if is_restart:  # the files may have changed since the first start
        effective = _with(effective, run="", join="", data=given.get("data", ""))
        text = ""
    is_file = bool(effective.config.run) or Path(text).suffix.lower() == ".toml"
    effective, text = with_named_run(effective, text, start_over=start_over)
    is_file = is_file and effective.setting("run").origin != NAMED
    if text:
        with startup_meter(effective.config, effective.paths.state_dir) as meter:
            effective = _on_text(effective, text, start_over=start_over, meter=meter)
    effective = with_last_run(effective)
    effective = with_team_run(effective, is_restart=is_restart)
    is_file = is_file and not is_team_run(effective)
    effective, run = _checked(effective, is_file=is_file, start_over=start_over)
    job = None
    if export is not None or exit_when_done:
        path = None if export is None else Path(export).expanduser().absolute()
        job = Job(export=path, is_directory=(export or "").endswith("/"), exits=exit_when_done)
        if run and is_restart and is_team_run(effective):
            job.keep_earlier_export(run)
        job.check(effective.config, run)
    if not (is_restart or is_team_run(effective)) and (choice := choice_of(effective, run)):
        starting = {"--private": given.get("private"), "--start-over": start_over}
        check_starting_options(effective, choice, [flag for flag in starting if starting[flag]])
        if not yes:
            confirm_data(effective, choice, has_text=bool(text), names_settings=bool(config_file))
    launcher.launch(effective, new_epoch=new_epoch, job=job)


command.help = inspect.cleandoc(command.help or "")
