"""A node's own settings: flag > environment > file > default, each value with its origin.

Keys are flat: `upload_mbit_s` is the flag `--upload-mbit-s`, the variable `MURMURA_UPLOAD_MBIT_S`
and the line `upload_mbit_s = 5.0` in the file. Whatever all peers must agree on belongs in the run
file. Only this module reads the environment and the settings file. `node.machine.host.changes`
describes how later changes rank.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import os
import re
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from murmura.node.errors import ConfigError
from murmura.node.machine.host import changes
from murmura.node.machine.host.coercion import coerced, corrected
from murmura.node.machine.host.container import cores_available
from murmura.node.machine.host.http_address import parse_address
from murmura.node.machine.host.paths import (
    ENV_P2PD,
    Paths,
    default_config_file,
    default_runtime_dir,
    default_state_dir,
)
from murmura.node.machine.host.toml_file import TomlFile, read_toml_file
from murmura.protocols.member.names import MachineName, name_problem
from murmura.protocols.member.pausing import hours_from_text
from murmura.protocols.network.addresses import announce_problem, is_public, listen_problem
from murmura.protocols.network.invite import dial_problem
from murmura.protocols.network.relay_access import NO_RELAY, token_from_text
from murmura.protocols.network.stun import server_from_text
from murmura.protocols.schema import Range, SchemaError, Size, decode
from murmura.swarm.runtime.hosting.device_names import device_names, setting_problem
from murmura.swarm.runtime.hosting.speedups import Speedups

ENV_PREFIX: Final = "MURMURA_"
ENV_CONFIG_FILE: Final = "MURMURA_CONFIG"
_FILE_BYTES_MAX: Final = 1 << 20
_SERVICE_LINK: Final = re.compile(
    r"(_\w+)?_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)"
)
"""Suffixes of the variables that a cluster injects for a service whose name starts with MURMURA."""
_PATHS: Final = ("run", "data", "model", "data_folders")
"""Settings that name existing paths."""
SECRET: Final = {"secret": True}
"""Field metadata: shown as set or not set, never as a value."""

_Column = Annotated[str, Size(0, 256)]
Multiaddr = Annotated[str, Size(1, 256)]
EVERYWHERE: Final = ("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0")
"""Listen on all interfaces."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """One node's settings. None of them changes what is trained."""

    run: Annotated[str, Size(0, 4096)] = ""
    """Path of a run file: this node starts that run, or takes part in it when an invite or `bootstrap` names peers."""
    join: Annotated[str, Size(0, 4096)] = field(default="", metadata=SECRET)
    """An invite. It may hold the key of a private run, so it is never printed back."""
    follow: bool = False
    """Also take part in the later runs that this run's owner queues."""
    new_swarm: bool = False
    """Start alone even though `bootstrap` or remembered peers exist."""
    private: bool | None = None
    """Admit only peers whose invite has the run's key. Unset: a new run does, and a stored one is unchanged."""
    name: MachineName = ""
    """Shown in place of the peer ID, to anyone who knows the run."""
    data: Annotated[str, Size(0, 4096)] = ""
    """Where the run's text is on this machine; empty takes the place the run file names."""
    model: Annotated[str, Size(0, 4096)] = ""
    """The model's directory on this machine, if the run file names another."""
    encoding: Annotated[str, Size(0, 32)] = ""
    subset: _Column = ""
    split: _Column = ""
    column: _Column = ""
    prompt_column: Annotated[tuple[_Column, ...], Size(0, 16)] = ()
    answer_column: _Column = ""
    system_column: _Column = ""
    messages_column: _Column = ""
    """How `data` is read in a run where each member has its own, as for `murmura new`."""
    share_text: bool = False
    """Serve the text to members even in a public run, which anyone may join."""
    use_hub_token: bool = False
    """Use this machine's Hugging Face token and cache for a run from peers, and pass on its files."""
    fetch_max_mb: Annotated[int, Range(1, 1 << 30)] = 40_000
    """The limit on downloads of a run's model and text."""
    shard_cache_mb: Annotated[int, Range(1, 1 << 30)] = 20_000
    """The disk space for the shards of a corpus. For these, `fetch_max_mb` limits each download."""
    data_folders: Annotated[tuple[Annotated[str, Size(1, 4096)], ...], Size(0, 16)] = ()
    """Directories in which a run from peers may name its text. Elsewhere it could probe local files."""
    host: bool = True
    """Offer to host a stage."""
    train: bool = True
    """Offer to sample microbatches and drive them through the stages."""
    stage: Annotated[int, Range(0, 1023)] | None = None
    """Join with this stage; unset chooses where it is needed. The run may move the node later."""
    generate: bool = True
    """Compute the hosted stage for members who generate text."""
    generate_cache_mb: Annotated[int, Range(1, 1 << 24)] = 1024
    """For the KV caches of generation requests. One member may use half."""
    listen: Annotated[tuple[Multiaddr, ...], Size(1, 16)] = EVERYWHERE
    """Port 0 takes any free port: fine behind NAT; fix one to open it in a firewall."""
    announce: Annotated[tuple[Multiaddr, ...], Size(0, 16)] = ()
    """Addresses to tell others instead of those found: for port forwarding."""
    bootstrap: Annotated[tuple[Multiaddr, ...], Size(0, 32)] = ()
    """More addresses to join through, besides the invite's."""
    device: Annotated[str, Size(1, 256)] = "auto"
    """Where the model is computed: cpu, mps, cuda, cuda:1, a list such as cuda:0,cuda:1, or all; auto takes one CUDA GPU if torch finds any."""
    threads: Annotated[int, Range(1, 1024)] | None = None
    """Compute threads; unset takes all cores of the machine, or of the container, but one, and at least one."""
    nice: Annotated[int, Range(0, 19)] = 5
    """Volunteers' own programs come first; 0 asks for an equal share."""
    cpu_bfloat16: bool = True
    """Train wide models with bfloat16 matrix products on a CPU that has instructions for them."""
    float16: bool = True
    """Train with float16 matrix products on a GPU whose tensor cores lack bfloat16, and in a pipeline's DPO and rehearsal on any GPU."""
    compile: bool = True
    """Use torch.compile after 15 minutes of training. A CPU needs a C++ compiler for it."""
    memory_max_mb: Annotated[int, Range(256, 1 << 24)] | None = None
    """Above this, with its children, the node refuses new work. Unset: the container's limit."""
    transport_memory_max_mb: Annotated[int, Range(128, 1 << 24)] | None = None
    """Above this, p2pd is restarted. Unset: a quarter of the node's memory, from 256 to 1024."""
    upload_mbit_s: Annotated[float, Range(0.1, 1e6)] | None = None
    """Unset is unlimited. In Mbit/s because that is what internet contracts state."""
    download_mbit_s: Annotated[float, Range(0.1, 1e6)] | None = None
    """Unset is unlimited."""
    traffic_gb_month: Annotated[float, Range(0.001, 1e9)] | None = None
    """Pause once this much has been sent and received in a calendar month."""
    relay: bool = True
    """Carry connections of members that cannot dial each other, within `upload_mbit_s` (protocols.network.relaying)."""
    relay_token: Annotated[str, Size(0, 4096)] = field(default="", metadata=SECRET)
    """The token of a `murmura relay`, for a run whose invite names none. `off` uses no such relay."""
    public_ip: Annotated[str, Size(0, 64)] = ""
    """The router's public IPv4 address, for invites and reply codes."""
    stun: Annotated[str, Size(0, 256)] = ""
    """A STUN server to ask for that address at startup. Empty: none, except with `internet`."""
    port_map: bool = False
    """Ask the router for a port that others can dial (UPnP, NAT-PMP). It needs the user's consent."""
    internet: bool = False
    """Meet members in other homes. Implies `port_map`, and stun.cloudflare.com unless `stun` is set."""
    isolated_after_s: Annotated[float, Range(1.0, 3600.0)] = 30.0
    """Seconds without a peer before the node reports that it is isolated and dials all known peers."""
    drain_s: Annotated[float, Range(1.0, 3600.0)] = 20.0
    """Spot machines and Kubernetes give 25 to 30 s in all; 5 s stay for saving and leaving."""
    finish_wait_s: Annotated[float, Range(0.0, 604_800.0)] = 600.0
    """How long a node that leaves a finished run waits for members to finish, and then to export."""
    deliver: bool = False
    """Keep a finished model ready for its absent owner; a job without a terminal, for `finish_wait_s`."""
    stall_timeout_s: Annotated[float, Range(1.0, 86_400.0)] = 180.0
    """Liveness fails when a computation makes no progress (a layer, a tensor, a chunk) for this long."""
    notices: Literal["auto", "off", "aws", "gcp", "azure"] = "auto"
    """The cloud to poll for preemption notices. `auto` takes the one that the firmware names."""
    notices_address: Annotated[str, Size(0, 256)] = ""
    """Where to ask. Empty: the metadata server of clouds, http://169.254.169.254."""
    checkpoints: bool = True
    """Write checkpoints, and resume from them after a restart."""
    checkpoint_every_s: Annotated[float, Range(0.1, 86_400.0)] = 60.0
    """Checkpoints are between one and two such intervals apart; see `swarm.runtime.state.cadence`."""
    checkpoint_every_steps: Annotated[int, Range(1, 2**30)] | None = None
    """Steps between checkpoints instead; of use only when all nodes of a run set the same."""
    checkpoints_kept: Annotated[int, Range(1, 1000)] = 3
    """Per part. With fewer than 2 there is none to fall back on."""
    checkpoints_kept_days: Annotated[float, Range(0.01, 36_500.0)] = 30.0
    """Older ones are deleted, except the newest."""
    checkpoints_older_mb: Annotated[int, Range(0, 1 << 30)] = 2000
    """Disk space for further checkpoints at doubling ages, to which a run can be rewound."""
    schedule_hours: Annotated[tuple[Annotated[str, Size(3, 32)], ...], Size(0, 16)] = ()
    """Hours of this machine's clock in which the node may train, e.g. 22:00-07:00; outside of them it is paused."""
    schedule_on_battery: bool = True
    """Train while the machine runs on its battery."""
    schedule_idle_load: Annotated[float, Range(0.0, 1024.0)] | None = None
    """Pause while other programs keep more than this many cores busy."""
    schedule_gpu_mb: Annotated[int, Range(0, 1 << 24)] | None = None
    """Pause while other programs hold more than this much of an NVIDIA GPU's memory."""
    schedule_programs: Annotated[tuple[Annotated[str, Size(1, 256)], ...], Size(0, 64)] = ()
    """Pause while a program with one of these names is running."""
    keep_awake: bool = True
    """Keep the machine from sleeping while it trains."""
    tensorboard_dir: Annotated[str, Size(0, 4096)] = ""
    """Also write metrics here, as TensorBoard event files. Needs the extra `tensorboard`."""
    page: bool = False
    """Serve the control page on a free loopback port."""
    http_listen: Annotated[str, Size(0, 64)] = ""
    """A port of loopback, or an IP address and a port: metrics, health and a page. Empty: none; it costs 13 MB."""
    http_hosts: Annotated[tuple[Annotated[str, Size(1, 255)], ...], Size(0, 16)] = ()
    """Allowed host names besides localhost and IP addresses, which prevents DNS rebinding."""
    transport_metrics_listen: Annotated[str, Size(0, 64)] = ""
    """p2pd's own metrics, on loopback only: p2pd serves its profiler at the same address."""
    state_dir: Annotated[str, Size(0, 4096)] = ""
    """Identity, remembered peers, run state. Empty: $XDG_STATE_HOME/murmura."""
    runtime_dir: Annotated[str, Size(0, 4096)] = ""
    """The control socket. Empty: inside the state directory."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["text", "json"] = "text"

    def __post_init__(self) -> None:
        for index, address in enumerate(self.bootstrap):
            problem = dial_problem(address)
            if problem is not None:
                raise SchemaError(f"bootstrap[{index}]", problem)
        for name, problem_of in (("listen", listen_problem), ("announce", announce_problem)):
            for index, address in enumerate(getattr(self, name)):
                problem = problem_of(address)
                if problem is not None:
                    raise SchemaError(
                        f"{name}[{index}]",
                        f"must be a multiaddr like /ip4/0.0.0.0/tcp/4001: {problem}",
                    )

        _check_connection_settings(self)
        if problem := setting_problem(self.device):
            raise SchemaError("device", problem)
        if (problem := name_problem(self.name)) is not None:
            raise SchemaError("name", problem)
        if self.notices_address and not self.notices_address.startswith("http://"):
            raise SchemaError("notices_address", "must be like http://169.254.169.254")
        for index, text in enumerate(self.schedule_hours):
            try:
                hours_from_text(text)
            except ValueError as error:
                raise SchemaError(f"schedule_hours[{index}]", str(error)) from error
        for name in ("http_listen", "transport_metrics_listen"):
            _check_http_address(name, getattr(self, name))

    @property
    def may_use_hub_token(self) -> bool:
        """A run from peers gets this machine's access rights only with the operator's consent."""
        return bool(self.run) or self.use_hub_token

    @property
    def yields_to_programs(self) -> bool:
        return self.schedule_gpu_mb is not None or bool(self.schedule_programs)

    @property
    def upload_bytes_per_s(self) -> float | None:
        return self.upload_mbit_s and self.upload_mbit_s * 1e6 / 8

    @property
    def download_bytes_per_s(self) -> float | None:
        return self.download_mbit_s and self.download_mbit_s * 1e6 / 8

    @property
    def compute_threads(self) -> int:
        """`threads`, or all cores that this machine or container gives us but one."""
        return self.threads or max(1, cores_available() - 1)

    @property
    def speedups(self) -> Speedups:
        return Speedups(
            fused=True, cpu_bfloat16=self.cpu_bfloat16, float16=self.float16, compile=self.compile
        )

    @property
    def threads_per_device(self) -> int:
        """Several CPU devices divide `compute_threads` among them."""
        return max(1, self.compute_threads // max(1, device_names(self.device).count("cpu")))


def _check_connection_settings(config: NodeConfig) -> None:
    token = "" if config.relay_token == NO_RELAY else config.relay_token
    for name, text, parse in (
        ("relay_token", token, token_from_text),
        ("stun", config.stun, server_from_text),
    ):
        try:
            if text:
                parse(text)
        except ValueError as error:
            raise SchemaError(name, str(error)) from error
    if config.public_ip and (
        "/" in config.public_ip or not is_public(f"/ip4/{config.public_ip.strip()}")
    ):
        raise SchemaError("public_ip", "must be a public IPv4 address, such as 203.0.113.7")


def _check_http_address(name: str, text: str) -> None:
    if not text:
        return
    try:
        address = parse_address(text)
    except ValueError as error:
        raise SchemaError(name, str(error)) from error
    if name == "transport_metrics_listen" and not address.is_loopback:
        raise SchemaError(name, "must be a loopback address: p2pd serves its profiler there")
    if name == "transport_metrics_listen" and not address.port:
        raise SchemaError(name, "must be a fixed port: p2pd does not report the port it picks")


@dataclass(frozen=True, slots=True)
class Setting:
    """One value and where it came from."""

    key: str
    value: Any
    origin: str
    """`default`, `file PATH`, `env NAME`, `flag --name`, `last change`, `last start`, `last run` or `named run`."""
    secret: bool

    @property
    def is_typed(self) -> bool:
        """Whether it comes from the command line."""
        return self.origin.startswith("flag ")

    @property
    def is_from_environment(self) -> bool:
        return self.origin.startswith("env ")

    @property
    def is_configured(self) -> bool:
        """Whether it comes from the settings file or the environment."""
        return self.origin.startswith("file ") or self.is_from_environment

    @property
    def source(self) -> str:
        """The origin as part of a sentence."""
        if self.is_typed:
            return "the command"
        if self.is_from_environment:
            return f"the environment variable {env_name(self.key)}"
        return f"the settings {self.origin}" if self.is_configured else f"the {self.origin}"


@dataclass(frozen=True, slots=True)
class EffectiveSettings:
    """All settings as they apply, ready to be shown."""

    config: NodeConfig
    paths: Paths
    settings: tuple[Setting, ...]
    given: tuple[Setting, ...] = ()
    """Each changeable setting in the file, the environment and the flags, even if it is outranked."""

    def setting(self, key: str) -> Setting:
        return next(item for item in self.settings if item.key == key)

    def with_values(self, origin: str, /, **values: Any) -> EffectiveSettings:
        """Return a copy in which these settings come from `origin`."""
        config = dataclasses.replace(self.config, **values)
        origins = {item.key: item.origin for item in self.settings} | dict.fromkeys(values, origin)
        return dataclasses.replace(self, config=config, settings=_settings(config, origins))


def flag_name(key: str) -> str:
    """`upload_mbit_s` -> `--upload-mbit-s`."""
    return "--" + key.replace("_", "-")


def env_name(key: str) -> str:
    """`upload_mbit_s` -> `MURMURA_UPLOAD_MBIT_S`."""
    return ENV_PREFIX + key.upper()


def load(
    flags: Mapping[str, Any] | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    config_file: Path | None = None,
) -> EffectiveSettings:
    """Gather all settings and check them together.

    Args:
      flags: key -> plain value, only those that were given.
      config_file: read this one and insist that it exists; else $MURMURA_CONFIG (same), else the XDG one if it is there.
    Raises:
      ConfigError: names the key, where the value came from, what is wrong and what would be right.
    """
    environ = os.environ if environ is None else environ
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    given: list[Setting] = []
    file = _settings_file(environ, config_file)
    for origin, layer in (
        *_file_layer(file),
        *_env_layers(environ),
        *((f"flag {flag_name(key)}", {key: value}) for key, value in (flags or {}).items()),
    ):
        values |= layer
        origins |= dict.fromkeys(layer, origin)
        given += (
            Setting(k, layer[k], origin, secret=False) for k in changes.CHANGEABLE if k in layer
        )
    try:
        config = coerced(values, partial(decode, NodeConfig))
    except SchemaError as error:
        key = error.path.partition("[")[0].partition(".")[0]
        origin = origins.get(key, "the settings")
        if file is not None and origin == _origin(file):
            origin = f"file {file.where(key)}"
        line = corrected(error.path, values.get(key), error.problem)
        raise ConfigError(
            f"{origin}: {error}",
            f"write {line}" if line else "`murmura run --help` describes every setting",
        ) from error
    paths = _paths(config, environ)
    return with_changes(EffectiveSettings(config, paths, _settings(config, origins), tuple(given)))


def with_changes(effective: EffectiveSettings) -> EffectiveSettings:
    """Apply the changes that are stored in the state directory. Raises ConfigError."""
    stored = changes.read_changes(effective.paths.state_dir)
    plain = {
        item.key: stored.values[item.key]
        for item in map(effective.setting, stored.values)
        if not (item.is_typed or item.is_configured) or stored.outranks(item.key, item.value)
    }
    try:
        return effective.with_values(changes.ORIGIN, **checked_values(plain))
    except SchemaError as error:
        raise changes.damaged(effective.paths.state_dir) from error


def checked_values(plain: dict[str, Any]) -> dict[str, Any]:
    """Return some settings as `NodeConfig` holds them. Raises SchemaError."""
    config = decode(NodeConfig, plain)
    return {key: getattr(config, key) for key in plain}


_pinned: Final[list[TomlFile | None]] = []


@contextmanager
def settings_pinned(config_file: Path | None) -> Iterator[None]:
    """Read the settings file once for all calls of `load`, which may then lack the right to read it."""
    _pinned.append(_settings_file(os.environ, config_file))
    try:
        yield
    finally:
        _pinned.pop()


def _settings_file(environ: Mapping[str, str], chosen: Path | None) -> TomlFile | None:
    if _pinned:
        return _pinned[-1]
    named = chosen or (Path(environ[ENV_CONFIG_FILE]) if environ.get(ENV_CONFIG_FILE) else None)
    path = named or default_config_file(environ)
    if named is None and not path.exists():
        return None
    return read_toml_file(path, "the settings file", bytes_max=_FILE_BYTES_MAX)


def _file_layer(file: TomlFile | None) -> Iterable[tuple[str, dict[str, Any]]]:
    if file is None:
        return
    for key, value in file.data.items():
        if isinstance(value, dict):
            raise ConfigError(
                f"{file.where(key)}: unexpected table [{key}]; settings are top-level keys",
                "remove that line; a run's tables belong in the run file",
            )
        if key not in KEYS:
            raise ConfigError(f"{file.where(key)}: unknown key {key!r}", _suggest(key, KEYS))
    yield _origin(file), {key: _seen_from(file, key, value) for key, value in file.data.items()}


def _origin(file: TomlFile) -> str:
    return f"file {file.path}"


def _seen_from(file: TomlFile, key: str, value: Any) -> Any:
    """Resolve a path against the settings file's directory if it exists only there."""
    if isinstance(value, list):
        return [_seen_from(file, key, item) for item in value]
    if key not in _PATHS or not isinstance(value, str) or not value:
        return value
    beside = file.path.absolute().parent / value
    return str(beside) if os.path.exists(beside) and not os.path.exists(value) else value


def _env_layers(environ: Mapping[str, str]) -> Iterable[tuple[str, dict[str, Any]]]:
    """Return one layer per variable. A misspelt one must not be silently ignored."""
    names = {env_name(key): key for key in KEYS}
    for name, text in sorted(environ.items()):
        if not name.startswith(ENV_PREFIX) or name in (ENV_CONFIG_FILE, ENV_P2PD):
            continue
        if name not in names and _SERVICE_LINK.fullmatch(name.removeprefix(ENV_PREFIX[:-1])):
            continue
        if name not in names:
            # Compared without the prefix, which would make everything look alike.
            wanted = _suggest(
                name.removeprefix(ENV_PREFIX), [*map(str.upper, KEYS), "CONFIG"], ENV_PREFIX
            )
            raise ConfigError(f"unknown environment variable {name}", wanted)
        key = names[name]
        try:
            yield f"env {name}", {key: parse_text(key, text)}
        except SchemaError as error:
            raise ConfigError(f"env {name}: {key} {error.problem}") from error


def parse_text(key: str, text: str) -> Any:
    """Turn text into the plain value its key wants. Commas separate a list. Raises SchemaError."""
    kind = kind_of(key)
    try:
        if kind is bool:
            return {"true": True, "1": True, "false": False, "0": False}[text.strip().lower()]
        if kind is tuple:
            return [item.strip() for item in text.split(",") if item.strip()]
        return kind(text)
    except (KeyError, ValueError) as error:
        wanted = {bool: "true or false", int: "a whole number", float: "a number"}[kind]
        raise SchemaError(key, f"must be {wanted}, not {text[:40]!r}") from error


@functools.cache
def kind_of(key: str) -> type:
    """The plain type of a setting: bool, int, float, str or tuple."""
    annotation = typing.get_type_hints(NodeConfig)[key]
    if isinstance(annotation, types.UnionType) or typing.get_origin(annotation) is typing.Union:
        annotation = next(
            item for item in typing.get_args(annotation) if item is not types.NoneType
        )
    origin = typing.get_origin(annotation)
    if origin is Literal:
        return str
    return typing.cast("type", origin or annotation)


def _paths(config: NodeConfig, environ: Mapping[str, str]) -> Paths:
    chosen = bool(config.state_dir)
    state = Path(config.state_dir).expanduser().absolute() if chosen else default_state_dir(environ)
    if config.runtime_dir:
        return Paths(state, Path(config.runtime_dir).expanduser().absolute())
    return Paths(state, default_runtime_dir(environ, state, state_dir_chosen=chosen))


def _settings(config: NodeConfig, origins: Mapping[str, str]) -> tuple[Setting, ...]:
    return tuple(
        Setting(
            key=item.name,
            value=getattr(config, item.name),
            origin=origins.get(item.name, "default"),
            secret=bool(item.metadata.get("secret")),
        )
        for item in dataclasses.fields(NodeConfig)
    )


def _suggest(word: str, known: Iterable[str], prefix: str = "") -> str:
    known = sorted(known)
    close = difflib.get_close_matches(word, known, n=1)
    if close:
        return f"did you mean {prefix}{close[0]}?"
    return f"known: {', '.join(prefix + name for name in known)}"


KEYS: Final = tuple(item.name for item in dataclasses.fields(NodeConfig))
"""Every setting, in the order they are shown."""
