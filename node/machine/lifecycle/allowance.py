"""Counts a node's traffic against its monthly allowance, across restarts and runs."""

from __future__ import annotations

import logging
import math
import operator
import time
from pathlib import Path
from typing import Final

import msgpack

from murmura.node.machine.host.files import Writer, write_atomically
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.member.allowance import Usage
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.protocols.status.services import AllowanceStatus
from murmura.swarm.runtime.calls import Rates

log = logging.getLogger(__name__)

FILE: Final = "traffic.msgpack"
_UNSAVED_SHARE: Final = 0.001
"""The share of the allowance that is counted between two writes."""


class Allowance:
    """Without a limit, it counts nothing."""

    def __init__(
        self, month_gb: float | None, state_dir: Path, rates: Rates, writer: Writer = operator.call
    ) -> None:
        self._bytes_max = _bytes(month_gb)
        self._path = state_dir / FILE
        self._rates = rates
        self._writer = writer
        self._usage = _read(self._path)
        self._used_bytes = 0
        self._counted_bytes = 0
        self._saved_bytes = 0
        """These two are values of this process's counters."""

    def limit(self, month_gb: float | None, now_unix_s: float) -> None:
        self.count(now_unix_s, is_last=True)
        self._bytes_max = _bytes(month_gb)
        self._counted_bytes = self._saved_bytes = self._rates.total_bytes
        self._rates.is_exhausted = False
        self._rates.total_bytes_max = math.inf
        self.count(now_unix_s)

    def count(self, now_unix_s: float, *, is_last: bool = False) -> bool:
        """Add the traffic since the last call, and return whether the allowance is used up."""
        if self._bytes_max is None:
            return False
        month = time.strftime("%Y-%m", time.localtime(now_unix_s))
        total = self._rates.total_bytes
        self._usage = self._usage.plus(month, total - self._counted_bytes)
        self._counted_bytes = total
        self._used_bytes = self._usage.bytes_in(month)
        self._rates.is_exhausted = self._used_bytes >= self._bytes_max
        self._rates.total_bytes_max = total + self._bytes_max - self._used_bytes
        if total - self._saved_bytes > (0 if is_last else _UNSAVED_SHARE * self._bytes_max):
            self._saved_bytes = total
            self._writer(self._write)
        return self._rates.is_exhausted

    def available_unix_s(self, now_unix_s: float) -> float:
        """Return when traffic is allowed: now, or at the start of the next month."""
        if not self._rates.is_exhausted:
            return now_unix_s
        today = time.localtime(now_unix_s)
        return time.mktime((today.tm_year, today.tm_mon + 1, 1, 0, 0, 0, 0, 0, -1))

    def status(self) -> AllowanceStatus:
        if self._bytes_max is None:
            return {}
        return {"month_bytes": self._used_bytes, "month_bytes_max": self._bytes_max}

    def _write(self) -> None:
        write_atomically(self._path, bytes(msgpack.packb(encode(self._usage))))


def _bytes(gb: float | None) -> int | None:
    return None if gb is None else round(gb * 1e9)


def _read(path: Path) -> Usage:
    try:
        return decode(Usage, unpack_untrusted(path.read_bytes()))
    except FileNotFoundError:
        return Usage()
    except (OSError, RemoteProtocolError, SchemaError) as error:
        log.warning("this month's traffic cannot be read, and is counted from 0: %s", error)
        return Usage()
