"""Parses a TOML run file into the RunSpec that peers agree on. protocols.run defines its hash.

Errors name the file, the key, the problem and the fix.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import ConfigError, NodeError, file_error
from murmura.node.machine.host.coercion import coerced
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.container import memory_limit_bytes
from murmura.node.machine.host.paths import KEPT_RUN, Paths
from murmura.node.machine.host.toml_file import read_toml_file
from murmura.node.modes import info_of
from murmura.node.stored.run_file.ineffective import ineffective_settings
from murmura.node.stored.run_file.mistakes import explained
from murmura.protocols import run as run_specs
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.network.invite import InviteError, invite_from_text
from murmura.protocols.run import RunSpec, run_from_canonical_bytes_untrusted
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.errors import DataError, DataMismatchError
from murmura.swarm.inputs.data.places import beside, is_within
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.hosting.device_names import MPS, names_several

_MOVED: Final = {
    "pipeline.steps": "training.steps",
    "pipeline.sequences": "training.batch: the samples of a whole step, sequences times microbatches",
    "pipeline.evaluate_every": "training.evaluate_every",
    "pipeline.evaluation_microbatches": "training.evaluation_samples: sequences times microbatches",
}
"""Keys that have moved since earlier releases."""
FILE_BYTES_MAX: Final = 256 * 1024
"""A page or two of settings with comments; anything larger is the wrong file."""


def read_run_file(path: Path, *, known: Callable[[RunID], bool] = lambda run: False) -> RunSpec:
    """Read and validate a TOML run file, or the copy stored in a state directory.

    Args:
      known: Returns whether this node already belongs to a run. Such a run keeps the defaults of
        the release that created it.

    Raises:
      NodeError: If the file is unreadable or invalid.
    """
    if path.name == KEPT_RUN:
        return _read_kept(path)
    file = read_toml_file(path, "the run file", bytes_max=FILE_BYTES_MAX)
    return _checked(file.data, where=file.where, folder=path.parent, known=known)


def known_here(config: NodeConfig, paths: Paths) -> Callable[[RunID], bool]:
    """Return a predicate for whether this node has been in a run or is invited to it."""
    try:
        invited = invite_from_text(config.join).run if config.join else None
    except InviteError:  # reported elsewhere
        invited = None
    return lambda run: run == invited or (paths.run_dir(run) / "run.msgpack").exists()


def _read_kept(path: Path) -> RunSpec:
    try:
        run = RunID.from_text(path.absolute().parent.name)
        return run_from_canonical_bytes_untrusted(path.read_bytes(), run)
    except OSError as error:
        raise file_error(error, f"cannot read the run {path}", missing=ConfigError) from error
    except (ValueError, RemoteProtocolError) as error:
        raise ConfigError(
            f"{path} is not a valid stored run: {error}",
            "pass the run file: `murmura run --run FILE`",
        ) from error


def run_from_plain(
    data: dict[str, Any], *, source: str, known: Callable[[RunID], bool] = lambda run: False
) -> RunSpec:
    """Validate plain data as a run. `source` prefixes the error messages; `known` is as above."""
    return _checked(data, where=lambda key: source, folder=None, known=known)


def _checked(
    data: dict[str, Any],
    *,
    where: Callable[[str], str],
    folder: Path | None,
    known: Callable[[RunID], bool],
) -> RunSpec:
    for old, now in _MOVED.items():
        table, _, key = old.partition(".")
        if isinstance(found := data.get(table), dict) and key in found:
            raise ConfigError(f"{where(old)}: {old}: is now {now}", "see `murmura help run-file`")
    try:
        run = coerced(data, run_specs.run_from_plain)
    except SchemaError as error:
        raise explained(error, data, where, folder) from error
    before = _as_read_before(run, data)
    if before != run and known(before.run_id):
        return before
    rates = run.optimizer
    if rates.lr_min > rates.lr and not known(run.run_id):
        raise ConfigError(
            f"{where('optimizer.lr_min')}: optimizer.lr_min: must not be above optimizer.lr ({rates.lr:g}), {rates.lr_min:g} is",
            "omit lr_min to derive it from lr",
        )
    return run


def _as_read_before(run: RunSpec, data: dict[str, Any]) -> RunSpec:
    """Return the run as earlier releases read it: `lr_min` defaulted to a constant, even above `lr`.

    That run has a different ID, since IDs hash the training settings. With the same ID, nodes of two
    releases would use different learning rates and a stage's replicas would silently diverge. Nodes
    that started or are invited to such a run therefore keep it; all others use the current reading.
    """
    if "lr_min" in data.get("optimizer", {}):
        return run
    optimizer = dataclasses.replace(run.optimizer, lr_min=run.optimizer.LR_MIN)
    return dataclasses.replace(run, optimizer=optimizer)


def warnings_about(run: RunSpec) -> list[str]:
    """Warn about settings that are valid but probably unintended."""
    rates = run.optimizer
    steps = run.training.steps
    found = ineffective_settings(run)
    if rates.warmup_steps >= steps:
        found.append(
            f"optimizer.warmup_steps ({rates.warmup_steps}) is not below training.steps ({steps}): the learning rate only rises"
        )
    if rates.lr_min > rates.lr:
        found.append(
            f"the learning rate of this run rises from {rates.lr:g} to {rates.lr_min:g}, which is optimizer.lr_min;"
            " change the name or seed to start a new run whose rate decays"
        )
    return found


def options_of(config: NodeConfig) -> NodeOptions:
    """Return the training options from the node's settings."""
    return NodeOptions(
        host=config.host,
        train=config.train,
        stage=config.stage,
        data=data_place(config),
        data_folders=None if config.run else config.data_folders,
        memory_max_bytes=memory_max_bytes(config),
        device=config.device,
        threads=config.compute_threads,
        nice=config.nice,
        begin_anew=config.new_swarm,
        generate_cache_bytes=config.generate_cache_mb << 20 if config.generate else 0,
    )


def data_place(config: NodeConfig) -> str:
    """Return where this node looks for the run's data; empty means the path that the run names.

    A path may be relative to the run file. The run keeps it as written, since it is hashed and other
    peers have the file elsewhere.
    """
    if config.data or not config.run:
        return config.data
    pattern = written_pattern(config)
    return pattern and beside(pattern, Path(config.run).expanduser().parent)


def written_pattern(config: NodeConfig) -> str:
    """Return `data.pattern` of this node's own run file, or an empty string."""
    return written_data_key(config, "pattern")


def written_data_key(config: NodeConfig, key: str) -> str:
    """Return a string from `[data]` in this node's own run file, or an empty string."""
    if not config.run:
        return ""
    path = Path(config.run).expanduser()
    try:
        data = read_toml_file(path, "the run file", bytes_max=FILE_BYTES_MAX).data.get("data")
    except NodeError:  # reported where the run is read
        return ""
    value = data.get(key) if isinstance(data, dict) else None
    return value if isinstance(value, str) else ""


def memory_max_bytes(config: NodeConfig) -> int | None:
    """Return the configured limit, or else just under the container's, to avoid an OOM kill."""
    if config.memory_max_mb is not None:
        return config.memory_max_mb << 20
    limit = memory_limit_bytes()
    return None if limit is None else limit // 10 * 9


def refused_pattern(spec: RunSpec, node_options: NodeOptions) -> str | None:
    """Return why a fetched run's data path is refused, with the command that allows it, or None.

    Whether a node trains reveals whether a guessed hash was right, so a run could probe any file.
    """
    pattern = spec.data.pattern
    if not spec.data.needs_copy or node_options.data or not node_options.train:
        return None
    if spec.data.is_streamed:  # it names no path, and is fetched during training
        return None
    if not pattern and spec.has_own_data:
        return (
            "each member of this run brings its own data; pass yours with `murmura run --data PATH`"
        )
    if not pattern:
        return "this run names no location for its data; pass it with `murmura run --data PATH`"
    if node_options.data_folders is None or is_within(pattern, node_options.data_folders):
        return None
    return (
        f"this run wants to read {pattern!a}, which is not allowed on this node; start it with"
        " `murmura run --data PATH` if you have the text, with `murmura run"
        " --data-folders DIR` to allow runs to name files there, or with `murmura"
        " run --no-train`"
    )


def check_node_options(spec: RunSpec, node_options: NodeOptions) -> None:
    """Raise ConfigError if this node cannot take part as asked, e.g. with an unknown `--stage`."""
    if not (node_options.host or node_options.train):
        return  # a helper takes no part in the mode
    info = info_of(spec.mode)
    if node_options.device.startswith(("cuda", MPS)) and not info.takes_device:
        raise ConfigError(
            f"the mode {spec.mode} runs only on the CPU", "use `murmura run --device cpu`"
        )
    if node_options.device == MPS and spec.model.dtype == "float64":
        raise ConfigError(
            "this run computes in float64, which mps lacks", "use `murmura run --device cpu`"
        )
    if names_several(node_options.device) and not (info.takes_devices or info.node_per_device):
        raise ConfigError(
            f"a node of a {spec.mode} run computes on one device",
            "start one node per GPU: `murmura run --device cuda:0 --state-dir DIR`, and so on",
        )
    try:
        info.check_node_options(spec, node_options)
    except ValueError as error:
        raise ConfigError(str(error), "omit the flag to let the node choose") from error
    except DataError as error:
        raise ConfigError(str(error)) from error


def check_data(spec: RunSpec, path: str) -> str:
    """Read the run's data as a training node would, and describe what was found.

    Args:
      path: the setting `data`; empty means the path that the run names.
    Raises:
      ConfigError: the data is missing or differs, in which case both hashes are given.
    """
    try:
        return info_of(spec.mode).check_data(spec, path)
    except DataMismatchError as error:
        from murmura.swarm.inputs.kinds.data.registry import data_kind  # loads numpy

        raise ConfigError(str(error), data_kind(spec.data).mismatch_hint(error.where)) from error
    except DataError as error:
        raise ConfigError(str(error)) from error
