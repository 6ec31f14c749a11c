"""A real p2pd that gives a status, for those who ask."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.p2pd.host import P2pdHost
from murmura.node.machine.p2pd.process import P2pdOptions
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.run.public import PublicStatus
from murmura.protocols.schema import encode
from murmura.protocols.wire.handshake import check_hello, protocol_of
from murmura.protocols.wire.replies import ErrorReply, Hello
from murmura.swarm.runtime.calls import Answer, Incoming

RUN = RunID(b"r" * 32)
RUN_KEY = b"k" * 32
STATUS = {
    "schema_version": 1, "software": "0.1.0", "state": "serving", "state_seconds": 12.5,
    "run": "72" * 32, "run_name": "demo", "mode": "pipeline", "in_run": True, "role": "stage 1", "step": 41, "peers": 5,
}  # fmt: skip
"""What is reported of `answer`, but for the clocks."""


@asynccontextmanager
async def host(folder: Path, *, listen: str = "/ip4/127.0.0.1/tcp/0") -> AsyncIterator[P2pdHost]:
    identity = Identity.load_or_create(folder / "identity.key")
    options = P2pdOptions(
        identity_path=folder / "identity.key",
        runtime_dir=folder / "run",
        listen=(listen,),
        autonat=False,
    )
    async with P2pdHost.open(options, identity.peer_id) as opened:
        yield opened


async def answer(incoming: Incoming) -> Answer:
    assert incoming.hello.role == "visitor"
    status = PublicStatus(
        software="0.1.0",
        state="serving",
        state_seconds=12.5,
        run=RunID(b"r" * 32),
        run_name="demo",
        mode="pipeline",
        in_run=True,
        role="stage 1",
        step=41,
        peers=5,
        time_s=unix_s(),
    )
    return Answer(encode(status))


def accept(peer: PeerID, hello: Hello) -> ErrorReply | None:
    return None


def refuse(peer: PeerID, hello: Hello) -> ErrorReply | None:
    return ErrorReply(code="busy", reason="too many\n\x1b[31mstrangers")


def only_with_key(peer: PeerID, hello: Hello, *, server: PeerID) -> ErrorReply | None:
    """Let in who proves the key of a private run."""
    return check_hello(
        hello, run=RUN, run_key=RUN_KEY, protocol=protocol_of("status"), opener=peer, server=server
    )
