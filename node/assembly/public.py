"""Serves the public status to anyone, and the run's spec, files and reachability checks to members."""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from murmura.node.assembly.helping import answer_begin
from murmura.node.assembly.node import Node
from murmura.node.assembly.punching import Punching
from murmura.node.assembly.reaching import DialBack
from murmura.protocols.contributions.report import REPORT_BYTES_MAX
from murmura.protocols.frames import Limits
from murmura.protocols.handshake import check_hello, protocol_of
from murmura.protocols.helping import BEGIN_SERVICE
from murmura.protocols.ids import PeerID
from murmura.protocols.punching import INTRODUCE_SERVICE, PUNCH_SERVICE
from murmura.protocols.reach import REACH_SERVICE
from murmura.protocols.replies import SOFTWARE_VERSION, ErrorReply, Hello
from murmura.protocols.run.public import (
    CONTRIBUTIONS_REQUEST,
    RUN_SERVICE,
    STATUS_SERVICE,
    PublicStatus,
    RunReply,
)
from murmura.protocols.schema import encode
from murmura.swarm.calls import Answer, Incoming, Refusal
from murmura.swarm.calls import Service as WireService
from murmura.swarm.calls.service import AcceptHello
from murmura.swarm.files.manifests import FILES_SERVICE
from murmura.swarm.state.manifest import MANIFEST_BYTES_MAX

_SMALL: Final = Limits(header_bytes_max=4096, body_bytes_max=0, tensors_max=0)
"""Requests from non-members are only a few bytes."""
_REPORTS: Final = Limits(header_bytes_max=REPORT_BYTES_MAX, body_bytes_max=0, tensors_max=0)
_CHUNKS: Final = Limits(header_bytes_max=4096, body_bytes_max=MANIFEST_BYTES_MAX, tensors_max=1)
"""Limits for responses."""


async def serve_public(node: Node, punching: Punching) -> None:
    """Register these services with the host."""
    for name, answer, accept, for_anybody in (
        (STATUS_SERVICE, _Status(node).answer, _anybody, True),
        (RUN_SERVICE, _Run(node).answer, _for_members(node, RUN_SERVICE), False),
        (REACH_SERVICE, DialBack(node).answer, _for_members(node, REACH_SERVICE), False),
        (
            INTRODUCE_SERVICE,
            punching.answer_introduce,
            _for_members(node, INTRODUCE_SERVICE),
            False,
        ),
        (BEGIN_SERVICE, partial(answer_begin, node), _for_members(node, BEGIN_SERVICE), False),
        (PUNCH_SERVICE, punching.answer_punch, _for_members(node, PUNCH_SERVICE), False),
        (FILES_SERVICE, node.given.answer, _for_members(node, FILES_SERVICE), False),
    ):
        await WireService(
            node.host,
            name,
            answer=answer,
            accept=accept,
            limits={FILES_SERVICE: _CHUNKS, STATUS_SERVICE: _REPORTS}.get(name, _SMALL),
            limits_for=lambda peer: _SMALL,
            guard=node.guard,
            rates=node.rates,
            for_anybody=for_anybody,
        ).start()


def public_status(node: Node) -> PublicStatus:
    """Return the status for anyone (public run) or invitees (private run). O(1), as anyone may call."""
    spec = node.membership.spec
    snapshot = node.lifecycle.snapshot
    progress = node.progress()
    return PublicStatus(
        software=SOFTWARE_VERSION,
        state=snapshot.state.value,
        state_seconds=round(node.lifecycle.since_seconds, 1),
        run=node.membership.run_id if spec else None,
        run_name=spec.name if spec else None,
        mode=spec.mode if spec else None,
        in_run=progress.in_run,
        role=progress.role,
        step=progress.step,
        peers=snapshot.peers,
        time_s=node.clock.unix_s(),
    )


def _anybody(peer: PeerID, hello: Hello) -> ErrorReply | None:
    """The public status is also served to non-members, whatever their run."""
    return None


def _for_members(node: Node, service: str) -> AcceptHello:
    return lambda peer, hello: _refusal(node, peer, hello, service)


def _refusal(node: Node, peer: PeerID, hello: Hello, service: str) -> ErrorReply | None:
    """Return why this peer has not proven membership in our run, or None if it has."""
    return check_hello(
        hello,
        run=node.membership.run_id,
        run_key=node.membership.run_key,
        protocol=protocol_of(service),
        opener=peer,
        server=node.peer_id,
    )


class _Status:
    def __init__(self, node: Node) -> None:
        self._node = node

    async def answer(self, incoming: Incoming) -> Answer:
        private = self._node.membership.run_key is not None
        if private and _refusal(self._node, incoming.peer, incoming.hello, STATUS_SERVICE):
            return Answer(encode(PublicStatus()))
        status = encode(public_status(self._node))
        if incoming.message == CONTRIBUTIONS_REQUEST:
            status["contributions"] = encode(self._node.contributions)
        return Answer(status)


class _Run:
    """Serves the run file to members and invite holders."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def answer(self, incoming: Incoming) -> Answer:
        if self._node.introductions.is_new_to(incoming.peer, trio.current_time()):
            self._node.duplicate.look()  # refreshes members and reintroduces us
        spec = self._node.membership.original
        if spec is None:
            raise Refusal("busy", "this node is still joining and has no run file yet", 2.0)
        return Answer(encode(RunReply(canonical=spec.canonical_bytes())))
