"""Divides a machine's settings among the nodes of its devices.

The first node is the operator's own process. It alone has the data, the schedule and the status
page. The others only host a stage, and keep their state inside its directory of the run.
"""

from __future__ import annotations

import re
import shutil
from dataclasses import dataclass
from typing import Any, Final

from murmura.node.errors import file_error
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.machine.host.gpu_memory import selected_devices
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths, make_private_dir
from murmura.node.modes import info_of
from murmura.node.stored.forecast.memory import memory_total_bytes
from murmura.node.stored.run.disk import DEVICES_GIVEN_UP
from murmura.node.stored.run.membership import Membership
from murmura.node.stored.run.siblings import DEVICES, write_siblings
from murmura.protocols.ids import PeerID
from murmura.protocols.member.names import NAME_MAX
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting.device_names import names_several

_PORT: Final = re.compile(r"/(tcp|udp)/\d+")
_INHERITED: Final = (
    "checkpoint_every_s",
    "checkpoint_every_steps",
    "checkpoints",
    "checkpoints_kept",
    "checkpoints_kept_days",
    "checkpoints_older_mb",
    "compile",
    "cpu_bfloat16",
    "drain_s",
    "fetch_max_mb",
    "float16",
    "generate",
    "generate_cache_mb",
    "internet",
    "isolated_after_s",
    "log_level",
    "nice",
    "port_map",
    "public_ip",
    "relay",
    "relay_token",
    "stall_timeout_s",
    "stun",
    "traffic_gb_month",
    "transport_memory_max_mb",
)


@dataclass(frozen=True, slots=True)
class Sibling:
    """The node of a further device."""

    peer: PeerID
    paths: Paths
    settings: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Division:
    whole: NodeConfig
    """As the operator has set it."""
    first: EffectiveSettings
    siblings: tuple[Sibling, ...]


def needs_division(config: NodeConfig, run: RunSpec) -> bool:
    return config.host and names_several(config.device) and info_of(run.mode).node_per_device


def divide(effective: EffectiveSettings, membership: Membership, me: PeerID) -> Division:
    """Create the further nodes' directories and identities. Takes seconds. Raises NodeError."""
    config = effective.config
    first, *further = selected_devices(config.device)
    if not further:
        return Division(config, effective, ())
    if config.new_swarm:
        _set_aside(membership)
    share = _share(config, 1 + len(further))
    siblings = []
    for number, device in enumerate(further, 1):
        state_dir = membership.folder / DEVICES / str(number)
        paths = Paths(state_dir, effective.paths.runtime_dir / str(number))
        paths.prepare()
        settings = _sibling_settings(config, number, paths) | share | {"device": device}
        siblings.append(Sibling(Identity.load_or_create(paths.identity).peer_id, paths, settings))
    for folder in (membership.folder, *(s.paths.run_dir(membership.run_id) for s in siblings)):
        make_private_dir(folder)
        write_siblings(folder, [me, *(sibling.peer for sibling in siblings)])
    own = effective.with_values(effective.setting("device").origin, device=first, **share)
    return Division(config, own, tuple(siblings))


def _share(config: NodeConfig, nodes: int) -> dict[str, Any]:
    """Return one node's part of each limit, within the range of that setting."""
    rates = {"upload_mbit_s": config.upload_mbit_s, "download_mbit_s": config.download_mbit_s}
    return {
        "threads": max(1, config.compute_threads // nodes),
        "memory_max_mb": max(256, (memory_total_bytes(config) >> 20) // nodes),
        **{key: max(0.1, rate / nodes) for key, rate in rates.items() if rate is not None},
    }


def _sibling_settings(config: NodeConfig, number: int, paths: Paths) -> dict[str, Any]:
    suffix = f"-{number}"
    return {key: getattr(config, key) for key in _INHERITED} | {
        "train": False,
        "keep_awake": False,
        "notices": "off",
        "name": config.name and config.name[: NAME_MAX - len(suffix)] + suffix,
        "listen": tuple(dict.fromkeys(_PORT.sub(r"/\1/0", each) for each in config.listen)),
        "use_hub_token": config.may_use_hub_token,
        "state_dir": paths.state_dir,
        "runtime_dir": paths.runtime_dir,
    }


def _set_aside(membership: Membership) -> None:
    """A run that is started again at step 0 must not resume from the further nodes' checkpoints."""
    folder = membership.folder / DEVICES
    aside = membership.folder / DEVICES_GIVEN_UP
    try:
        if folder.exists():
            shutil.rmtree(aside, ignore_errors=True)
            folder.rename(aside)
    except OSError as error:
        raise file_error(error, f"cannot set {folder} aside", "move it elsewhere") from error
