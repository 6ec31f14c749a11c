"""Probes an unreachable peer once more before it is reported as down."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.swarm.pipeline.transfer.rpcs import LEDGER
from murmura.swarm.runtime.calls import (
    Caller,
    CallError,
    CallTimeoutError,
    PeerUnreachableError,
    StreamClosedError,
)

log = logging.getLogger(__name__)

_PROBE_AFTER_S: Final = 0.2
_PROBE_S: Final = 1.0


class Prober:
    """The peers that are being probed.

    Args:
      down: Called with a peer that failed the probe and has sent nothing in the meantime.
    """

    def __init__(self, caller: Caller, *, down: Callable[[PeerID], None]) -> None:
        self._caller = caller
        self._down = down
        self._heard: dict[PeerID, bool] = {}

    def heard(self, peer: PeerID) -> None:
        if peer in self._heard:
            self._heard[peer] = True

    def look_into(self, peer: PeerID, nursery: trio.Nursery, *, may_be_slow: bool = False) -> None:
        """Probe a peer that seems unreachable, unless a probe is in progress.

        Args:
          may_be_slow: Report the peer as down only if no stream can be opened, and not after a timeout.
        """
        if peer not in self._heard:
            self._heard[peer] = False
            nursery.start_soon(self._ask, peer, may_be_slow)

    async def _ask(self, peer: PeerID, may_be_slow: bool) -> None:
        await trio.sleep(_PROBE_AFTER_S)
        try:
            with suppress(CallError, StreamClosedError, RemoteProtocolError):  # also a reply
                await LEDGER.ask(self._caller, peer, None, timeout_s=_PROBE_S)
        except (PeerUnreachableError, CallTimeoutError) as error:
            is_slow = may_be_slow and isinstance(error, CallTimeoutError)
            if not self._heard[peer] and not is_slow:
                log.info("peer down: peer=%s", peer)  # the status reports a missing stage
                self._down(peer)
        finally:
            self._heard.pop(peer, None)
