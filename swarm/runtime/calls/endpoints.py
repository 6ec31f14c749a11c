"""The services of one run on one host.

They are registered once and never removed, because other members keep their streams open. If the
mode fails and restarts, the same streams reach the new instance.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.wire.handshake import check_hello, protocol_of
from murmura.protocols.wire.ports import Host
from murmura.protocols.wire.replies import ErrorReply, Hello
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal, Service

if TYPE_CHECKING:
    from murmura.swarm.runtime.calls import Guard, Rates
    from murmura.swarm.runtime.calls.guard import MinimumRate
    from murmura.swarm.runtime.calls.service import AnswerRequest

HEADER_BYTES: Final = 64 * 1024
SHORT: Final = Limits(header_bytes_max=HEADER_BYTES, body_bytes_max=0, tensors_max=0)
"""The limits of a message without tensors."""
TINY: Final = Limits(header_bytes_max=4096, body_bytes_max=0, tensors_max=0)
"""The limits of a request of a few bytes."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The handler of one service."""

    answer: AnswerRequest
    limits_for: Callable[[PeerID], Limits] | None = None
    """Returns a peer's frame limits. None uses the mode's limits."""
    ended: Callable[[PeerID], None] = lambda peer: None
    """Called when a peer closes its stream or disconnects; see Service."""
    answer_s_max: float = 300.0
    pace: MinimumRate | None = None


class Endpoints:
    """Dispatches a run's requests to the open endpoints, and replies "busy" while closed."""

    def __init__(
        self,
        host: Host,
        run: RunID,
        *,
        run_key: bytes | None,
        guard: Guard,
        rates: Rates,
        limits: Limits,
    ) -> None:
        self._host = host
        self._run = run
        self._run_key = run_key
        self._guard = guard
        self._rates = rates
        self._limits = limits
        self._open: Mapping[str, Endpoint] = {}
        self._registered: set[str] = set()

    async def open(self, wire: Mapping[str, Endpoint]) -> None:
        """Start dispatching to these endpoints."""
        self._open = wire
        for name in sorted(wire.keys() - self._registered):
            self._registered.add(name)
            await Service(
                self._host,
                name,
                answer=self._answerer(name),
                accept=self._acceptor(name),
                limits=self._limits,
                limits_for=self._limiter(name),
                ended=functools.partial(self._ended, name),
                answer_s_max=wire[name].answer_s_max,
                pace=wire[name].pace,
                guard=self._guard,
                rates=self._rates,
            ).start()

    def close(self) -> None:
        """Answer "busy" until the next `open`."""
        self._open = {}

    def _answerer(self, name: str) -> AnswerRequest:
        async def answer(incoming: Incoming) -> Answer:
            endpoint = self._open.get(name)
            if endpoint is None:
                raise Refusal("busy", "this node is restarting its training", 1.0)
            return await endpoint.answer(incoming)

        return answer

    def _ended(self, name: str, peer: PeerID) -> None:
        endpoint = self._open.get(name)
        if endpoint is not None:
            endpoint.ended(peer)

    def _limiter(self, name: str) -> Callable[[PeerID], Limits]:
        def limits_for(peer: PeerID) -> Limits:
            endpoint = self._open.get(name)
            if endpoint is None or endpoint.limits_for is None:
                return self._limits
            return endpoint.limits_for(peer)

        return limits_for

    def _acceptor(self, name: str) -> Callable[[PeerID, Hello], ErrorReply | None]:
        def accept(peer: PeerID, hello: Hello) -> ErrorReply | None:
            return check_hello(
                hello,
                run=self._run,
                run_key=self._run_key,
                protocol=protocol_of(name),
                opener=peer,
                server=self._host.peer_id,
            )

        return accept
