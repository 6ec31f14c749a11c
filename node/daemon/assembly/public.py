"""Serves the public status to anyone, and the run's spec, files and reachability checks to members."""

from __future__ import annotations

from functools import partial
from typing import Final

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.public_status import detailed_status, public_status
from murmura.node.daemon.training.helping import BEGIN, answer_begin
from murmura.node.machine.reachability.punching import Punching
from murmura.node.machine.reachability.reaching import DialBack
from murmura.node.machine.reachability.rpcs import INTRODUCE, PUNCH, REACH
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.report import REPORT_BYTES_MAX
from murmura.protocols.run.public import STATUS_SERVICE, PublicStatus
from murmura.protocols.wire.handshake import check_hello, protocol_of
from murmura.protocols.wire.replies import ErrorReply, Hello
from murmura.swarm.inputs.files.giving import FILES
from murmura.swarm.inputs.files.manifests import FILES_SERVICE
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal
from murmura.swarm.runtime.calls import Service as WireService
from murmura.swarm.runtime.calls.endpoints import TINY
from murmura.swarm.runtime.public_rpcs import RUN, STATUS
from murmura.swarm.runtime.state.manifest import MANIFEST_BYTES_MAX

_REPORTS: Final = Limits(header_bytes_max=REPORT_BYTES_MAX, body_bytes_max=0, tensors_max=0)
_CHUNKS: Final = Limits(header_bytes_max=4096, body_bytes_max=MANIFEST_BYTES_MAX, tensors_max=1)
"""Limits for responses."""


async def serve_public(participation: Participation, punching: Punching) -> None:
    """Register these services with the host."""
    machine = participation.machine
    wire = (
        STATUS.serve(partial(_answer_status, participation))
        | RUN.serve(participation.joining.answer_run)
        | REACH.serve(DialBack(machine.direct_peers, relays=machine.config.relay).answer)
        | INTRODUCE.serve(punching.answer_introduce)
        | BEGIN.serve(partial(answer_begin, machine.services))
        | PUNCH.serve(punching.answer_punch)
        | FILES.serve(partial(_answer_files, participation))
    )
    for name, endpoint in wire.items():
        for_anybody = name == STATUS_SERVICE
        await WireService(
            machine.host,
            name,
            answer=endpoint.answer,
            accept=_anybody if for_anybody else partial(_refusal, participation, service=name),
            limits={FILES_SERVICE: _CHUNKS, STATUS_SERVICE: _REPORTS}.get(name, TINY),
            limits_for=endpoint.limits_for,
            guard=machine.guard,
            rates=machine.rates,
            for_anybody=for_anybody,
        ).start()


def _anybody(peer: PeerID, hello: Hello) -> ErrorReply | None:
    """The public status is also served to non-members, whatever their run."""
    return None


def _refusal(
    participation: Participation, peer: PeerID, hello: Hello, service: str
) -> ErrorReply | None:
    """Return why this peer has not proven membership in our run, or None if it has."""
    return check_hello(
        hello,
        run=participation.membership.run_id,
        run_key=participation.membership.run_key,
        protocol=protocol_of(service),
        opener=peer,
        server=participation.machine.peer_id,
    )


async def _answer_files(participation: Participation, incoming: Incoming) -> Answer:
    if participation.machine.rates.is_exhausted:
        raise Refusal("not-here", "this node has used up its traffic allowance")
    return await participation.transfers.given.answer(incoming)


@STATUS.handler
async def _answer_status(
    participation: Participation, incoming: Incoming, is_detailed: bool
) -> PublicStatus:
    private = participation.membership.run_key is not None
    if private and _refusal(participation, incoming.peer, incoming.hello, STATUS_SERVICE):
        return PublicStatus()
    return detailed_status(participation) if is_detailed else public_status(participation)
