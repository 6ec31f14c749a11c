"""Starts of a node with different settings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from murmura.node.machine.host.config import EffectiveSettings, load
from murmura.node.machine.host.identity import Identity
from murmura.node.stored.run.last_flags import keep_flags
from murmura.node.stored.run.last_run import keep_last_run, with_last_run
from murmura.node.stored.run.membership import Membership, resolve
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import RUN_TOML

FAR = f"/ip4/203.0.113.7/tcp/4001/p2p/{SeededSigner(1).peer_id}"


def settings(folder: Path, **flags: Any) -> EffectiveSettings:
    flags = {"state_dir": str(folder / "state"), **flags}
    return with_last_run(load(flags, environ={"HOME": str(folder)}))


def start(folder: Path, **flags: Any) -> tuple[EffectiveSettings, Membership]:
    """Do what `murmura run` does before its event loop runs."""
    effective = settings(folder, **flags)
    effective.paths.prepare()
    me = Identity.load_or_create(effective.paths.identity).peer_id
    membership = resolve(effective.config, effective.paths, me)
    keep_last_run(effective.config, effective.paths, membership.run_id)
    keep_flags(effective, membership.run_id)
    return effective, membership


def run_file(folder: Path, text: str = RUN_TOML, name: str = "run.toml") -> str:
    path = folder / name
    path.write_text(text)
    return str(path)
