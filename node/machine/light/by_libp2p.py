"""Queries node status through py-libp2p (the `light` extra), on platforms without a p2pd build.

It runs node.machine.light.client in a subprocess, as libp2p cannot be imported alongside hivemind.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from typing import Final, cast

from murmura.node import exit_codes
from murmura.node.errors import ConfigError, NodeError, UnavailableError
from murmura.protocols.shown import shown
from murmura.protocols.status.remote import QueryOutcome, RemoteStatus
from murmura.swarm.runtime.extras import check_extras

PEER_S: Final = 20.0
"""Time to start an interpreter, import py-libp2p (1.3 s) and query a distant node."""


def check_installed() -> None:
    """Raise ConfigError when the extra is missing, naming it."""
    subject = "without p2pd, which exists only for Linux and macOS, querying a node"
    check_extras({"libp2p": "light"}, subject, ConfigError)


def status_of(address: str, *, invite: str | None = None) -> RemoteStatus:
    """Do what `node.machine.light.ask.status_of` does."""
    check_installed()
    # -P keeps files in the working directory from shadowing modules.
    command_line = [sys.executable, "-P", "-m", "murmura.node.machine.light.client", address]
    if invite is not None:
        command_line.append("--invited")
    # The invite may hold a key, and command lines are visible to all users, so it goes to stdin.
    try:
        done = subprocess.run(
            command_line,
            input=(invite or "").encode(),
            capture_output=True,
            timeout=PEER_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise UnavailableError(f"no answer from {address} within {PEER_S:g} s") from error
    if done.returncode != exit_codes.OK:
        raise _failure(address, done.returncode, done.stderr.decode("utf-8", "replace"))
    return _parse(done.stdout)


class Rounds:
    """Polls many nodes through one persistent light client."""

    def __init__(self, addresses: Sequence[str], invite: str | None) -> None:
        check_installed()
        self._child = subprocess.Popen(
            [
                sys.executable,
                "-P",
                "-m",
                "murmura.node.machine.light.client",
                "--rounds",
                "--",
                *addresses,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._say(invite or "")

    def round(self) -> list[QueryOutcome]:
        """Return a row per address, in order, with optional `status` and `problem`. Raises NodeError."""
        self._say("")
        assert self._child.stdout is not None
        line = self._child.stdout.readline()
        if not line:
            assert self._child.stderr is not None
            said = self._child.stderr.read()
            raise _failure("those nodes", self._child.wait(), said)
        rows: list[QueryOutcome] = json.loads(line)
        return rows

    def _say(self, line: str) -> None:
        assert self._child.stdin is not None
        try:
            self._child.stdin.write(f"{line.strip()}\n")
            self._child.stdin.flush()
        except BrokenPipeError:
            pass  # it has ended, and `round` says why

    def close(self) -> None:
        with self._child:  # closes its pipes and waits
            self._child.kill()


def _failure(address: str, code: int, stderr: str) -> NodeError:
    """Convert the light client's message and optional hint into an error with its exit code."""
    lines = [shown(line.strip()) for line in stderr.splitlines() if line.strip()]
    reason = lines[0] if lines else f"the light client ended with exit code {code}"
    if code == exit_codes.CONFIG:
        return ConfigError(reason, *lines[1:2])
    if code == exit_codes.UNAVAILABLE:
        hint = lines[1] if len(lines) > 1 else "is the address right, and the node up?"
        return UnavailableError(f"no status from {address}: {reason}", hint)
    return NodeError(f"the light client failed: {lines[-1] if lines else reason}")


def _parse(raw: bytes) -> RemoteStatus:
    try:
        report = json.loads(raw)
    except ValueError as error:
        raise NodeError("the light client printed something that is not JSON") from error
    if not isinstance(report, dict):
        raise NodeError("the light client printed something that is not one JSON object")
    return cast("RemoteStatus", report)
