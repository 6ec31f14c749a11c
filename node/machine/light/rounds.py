"""Polls many nodes through one p2pd, for `murmura top`."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Sequence

from murmura.node.errors import NodeError
from murmura.node.machine.light.by_p2pd import HeldBackError, Questions
from murmura.node.machine.light.question import AT_ONCE, read_invite, read_target
from murmura.node.machine.light.short_p2pd import ShortP2pd
from murmura.protocols.ids import PeerID
from murmura.protocols.status.remote import QueryOutcome


class Rounds:
    """Each round queries every address once, concurrently."""

    def __init__(
        self, start: Callable[[], ShortP2pd], addresses: Sequence[str], invite: str | None
    ) -> None:
        """Raises ConfigError for an invalid address or invite, NodeError if p2pd fails to start."""
        self._start = start
        self._targets = [read_target(address) for address in addresses]
        self._invite = read_invite(invite) if invite else None
        self._begin()

    def _begin(self) -> None:
        self._p2pd = self._start()
        try:
            self._questions = Questions(self._p2pd)
        except BaseException:
            self._p2pd.stop()
            raise

    def round(self) -> list[QueryOutcome]:
        """Return a row per address, in order, with optional `status` and `problem`. Raises NodeError."""
        rows: list[QueryOutcome] = [{"status": None, "problem": None} for _ in self._targets]
        held_back = self._ask({target.peer for target in self._targets}, rows)
        if held_back:
            # p2pd backs off for up to minutes after a failed dial. A new p2pd has no backoff state.
            self.close()
            self._begin()
            self._ask(held_back, rows)
        return rows

    def _ask(self, peers: set[PeerID], rows: list[QueryOutcome]) -> set[PeerID]:
        """Fill in these peers' rows, and return the peers in p2pd's dial backoff."""
        waiting: queue.SimpleQueue[PeerID] = queue.SimpleQueue()
        for peer in sorted(peers):
            waiting.put(peer)
        held_back: set[PeerID] = set()

        def work() -> None:
            while True:
                try:
                    peer = waiting.get_nowait()
                except queue.Empty:
                    return
                if self._ask_one(peer, rows):
                    held_back.add(peer)

        # Daemon threads, so that Ctrl-C does not wait for unresponsive nodes.
        threads = [
            threading.Thread(target=work, daemon=True) for _ in range(min(AT_ONCE, len(peers)))
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return held_back

    def _ask_one(self, peer: PeerID, rows: list[QueryOutcome]) -> bool:
        """Query a peer at each of its addresses in turn, as p2pd has one connection per peer."""
        held_back = False
        for index, target in enumerate(self._targets):
            if target.peer != peer:
                continue
            try:
                rows[index] = {"status": self._questions.ask(target, self._invite), "problem": None}
            except NodeError as error:
                rows[index] = {"status": None, "problem": error.reason}
                held_back = held_back or isinstance(error, HeldBackError)
            self._questions.leave(peer)
        return held_back

    def close(self) -> None:
        self._questions.close()
        self._p2pd.stop()
