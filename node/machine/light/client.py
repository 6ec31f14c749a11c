"""Queries a node's status as a non-member: `python -P -m murmura.node.machine.light.client MULTIADDR`.

Prints the public status as one JSON object, or a one-sentence error on stderr. Uses py-libp2p's
TCP, Noise and Yamux with an ephemeral identity, and installs, starts or leaves nothing on this
machine. This is the only module that imports libp2p.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import trio

from murmura.node.machine.light import lean_libp2p  # noqa: F401 - must come before libp2p
from murmura.protocols.status.remote import QueryOutcome

# isort: split
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_new_noise_key_pair
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.stream_muxer.yamux.yamux import Yamux, YamuxStream

from murmura.node.errors import NodeError, UnavailableError
from murmura.node.machine.light.question import (
    ANOTHER_PEER,
    AT_ONCE,
    DEADLINE_S,
    HUNG_UP,
    NO_STATUS,
    NOT_LIBP2P,
    PIECE_BYTES,
    PROTOCOL,
    Question,
    Target,
    read_invite,
    read_target,
    report,
)
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import Invite
from murmura.protocols.run.public import PublicStatus

T = TypeVar("T")


async def ask_status(
    target: Target, deadline_s: float, invite: Invite | None = None
) -> tuple[PublicStatus, float | None]:
    """Return the node's status and, if it reports the time, its clock minus ours in seconds.

    Args:
      invite: the invite to the node's run. Possession of its key is proven; the key is never sent.
    Raises:
      UnavailableError: no response, the wrong peer, not a Murmura node, a refusal, or a timeout.
    """
    try:
        with trio.fail_after(deadline_s):
            tcp = await _step(
                target.nobody,
                partial(trio.open_tcp_stream, target.host, target.port),
            )
            async with tcp:
                return await _ask_over(tcp, target, invite)
    except trio.TooSlowError as error:
        raise UnavailableError(f"no answer within {deadline_s:g} s") from error


async def _ask_over(
    tcp: trio.SocketStream, target: Target, invite: Invite | None
) -> tuple[PublicStatus, float | None]:
    peer = ID(bytes(target.peer))
    raw = RawConnection(TrioTCPStream(tcp), True)
    ours = create_new_key_pair()
    noise = NoiseTransport(ours, create_new_noise_key_pair().private_key)
    opener = PeerID(ID.from_pubkey(ours.public_key).to_bytes())
    question = Question(target, invite, opener=opener)

    async def secure() -> Any:
        await _negotiate(raw, NOISE)
        secured = await noise.secure_outbound(raw, peer)
        await _negotiate(secured, TProtocol(YAMUX))
        return secured

    secured = await _step(NOT_LIBP2P, secure)
    connection = Yamux(secured, peer)
    outcome: tuple[PublicStatus, float | None] | NodeError
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.start)
        await connection.event_started.wait()
        try:
            outcome = await _converse(connection, question)
        except NodeError as error:
            outcome = error  # raised below: out of the nursery it would come wrapped in a group
        nursery.cancel_scope.cancel()
    if isinstance(outcome, NodeError):
        raise outcome
    return outcome


async def _converse(connection: Yamux, question: Question) -> tuple[PublicStatus, float | None]:
    async def open_stream() -> YamuxStream:
        stream = await connection.open_stream()
        await _negotiate(stream, TProtocol(PROTOCOL))
        return stream

    stream = await _step(NO_STATUS, open_stream)

    async def exchange() -> tuple[PublicStatus, float | None]:
        await stream.write(question.opening())
        while (answer := question.receive(await stream.read(PIECE_BYTES))) is None:
            pass
        return answer

    return await _step(HUNG_UP, exchange)


async def _negotiate(connection: Any, protocol: TProtocol) -> None:
    await MultiselectClient().select_one_of([protocol], MultiselectCommunicator(connection))


async def _step(failure: str, action: Callable[[], Awaitable[T]]) -> T:
    """Run one step of a query, and name that step in the error if it fails."""
    try:
        return await action()
    except NodeError:
        raise
    except PeerIDMismatchesPubkey as error:
        raise UnavailableError(ANOTHER_PEER) from error
    except (BaseLibp2pError, OSError) as error:
        raise UnavailableError(failure) from error


def answer_rounds(addresses: list[str], deadline_s: float) -> int:
    """For each stdin line, query all addresses at once and print a JSON line. Raises ConfigError."""
    text = sys.stdin.readline().strip()
    invite = read_invite(text) if text else None
    targets = [read_target(address) for address in addresses]
    while sys.stdin.readline():
        rows = trio.run(_ask_all, targets, deadline_s, invite)
        print(json.dumps(rows), flush=True)  # noqa: T201
    return 0


async def _ask_all(
    targets: list[Target], deadline_s: float, invite: Invite | None
) -> list[QueryOutcome]:
    """Return a row for each target, in their order: its status, or the problem."""
    rows: list[QueryOutcome] = [{"status": None, "problem": None} for _ in targets]
    limit = trio.CapacityLimiter(AT_ONCE)

    async def ask(index: int, target: Target) -> None:
        async with limit:
            try:
                status, skew_s = await ask_status(target, deadline_s, invite)
                rows[index] = {"status": report(status, skew_s), "problem": None}
            except NodeError as error:
                rows[index] = {"status": None, "problem": error.reason}

    async with trio.open_nursery() as nursery:
        for index, target in enumerate(targets):
            nursery.start_soon(ask, index, target)
    return rows


def main(arguments: list[str]) -> int:
    """Ask and print. The exit code is that of the error (node.exit_codes)."""
    logging.disable(logging.CRITICAL)  # hide libp2p's own logs from the user
    parser = argparse.ArgumentParser(prog="murmura.node.machine.light.client")
    parser.add_argument("address", metavar="MULTIADDR", nargs="+")
    parser.add_argument("--deadline-s", type=float, default=DEADLINE_S)
    parser.add_argument("--invited", action="store_true", help="an invite is on stdin")
    parser.add_argument(
        "--rounds",
        action="store_true",
        help="query all addresses once per line on stdin; the first line is the invite, or empty",
    )
    options = parser.parse_args(arguments)
    if not options.rounds and len(options.address) > 1:
        parser.error("several addresses require --rounds")
    try:
        if options.rounds:
            return answer_rounds(options.address, options.deadline_s)
        invite = read_invite(sys.stdin.read()) if options.invited else None
        target = read_target(options.address[0])
        status, skew_s = trio.run(ask_status, target, options.deadline_s, invite)
    except NodeError as error:
        print(str(error), file=sys.stderr)  # noqa: T201
        return error.exit_code
    print(json.dumps(report(status, skew_s)))  # noqa: T201
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
