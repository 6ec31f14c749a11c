"""Peer bans, persisted in the state directory and enforced on existing connections."""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import msgpack
import trio

from murmura.node.machine.host.files import Writer, write_atomically
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.member.bans import BAN_S, BANS_MAX, REASON_MAX, Ban, Bans
from murmura.protocols.schema import SchemaError, Size, decode, encode
from murmura.protocols.status.services import BansSection
from murmura.protocols.wire.ports import Host

log = logging.getLogger(__name__)

FILE: Final = "bans.msgpack"
"""In the state directory, because bans apply to the node across runs."""
LOOK_EVERY_S: Final = 10.0
"""A banned peer can reconnect, but is not served and is dropped within this interval."""


class Banning:
    """Service that disconnects banned peers. Survives restarts of its task.

    Args:
      host: the unfiltered transport, which also lists banned peers.
    """

    name = "bans"

    def __init__(
        self,
        state_dir: Path,
        host: Host,
        unix_s: Callable[[], float],
        writer: Writer = operator.call,
    ) -> None:
        self._writer = writer
        self._path = state_dir / FILE
        self._host = host
        self._unix_s = unix_s
        self._bans = Bans(_read(self._path))
        self._changed = trio.Event()
        self.problem = ""
        """Why other peers ignore this node, if they have evidence against it."""

    def is_banned(self, peer: PeerID) -> bool:
        return self._bans.is_banned(peer, self._unix_s())

    def live(self) -> Sequence[Ban]:
        """Return the unexpired bans, excluding lifted ones."""
        return [ban for ban in self._bans.live(self._unix_s()) if not ban.pardoned]

    def ban(self, peer: PeerID, reason: str, *, for_s: float = BAN_S, proof: bytes = b"") -> bool:
        """Ban a peer; False if the evidence is not new."""
        return self._add(peer, reason, for_s, proof=proof)

    def pardon(self, peer: PeerID) -> bool:
        """Unban a peer despite any evidence; False if not banned."""
        return self.is_banned(peer) and self._add(peer, "", BAN_S, pardoned=True)

    def _add(
        self, peer: PeerID, reason: str, for_s: float, *, proof: bytes = b"", pardoned: bool = False
    ) -> bool:
        now_s = self._unix_s()
        ban = Ban(
            peer=peer,
            reason=reason[:REASON_MAX],
            since_s=now_s,
            until_s=now_s + for_s,
            proof=proof,
            pardoned=pardoned,
        )
        if not self._bans.add(ban, now_s):
            return False
        log.warning("%s: peer=%s reason=%a", "unbanned" if pardoned else "banned", peer, ban.reason)
        self._changed.set()
        self._writer(self._write)
        return True

    def _write(self) -> None:
        bans = self._bans.live(self._unix_s())
        write_atomically(self._path, bytes(msgpack.packb(encode(bans))))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Disconnect banned peers until cancelled."""
        task_status.started()
        while True:
            for peer in await self._host.peers():
                if self.is_banned(peer):
                    await self._host.disconnect(peer)
            with trio.move_on_after(LOOK_EVERY_S):
                await self._changed.wait()
            self._changed = trio.Event()

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> BansSection:
        return {"banned": len(self.live())}


def _read(path: Path) -> Sequence[Ban]:
    """Load the stored bans. A corrupt file is logged and ignored, which loses the bans."""
    shape: Any = Annotated[tuple[Ban, ...], Size(0, BANS_MAX)]
    try:
        kept: Sequence[Ban] = decode(shape, unpack_untrusted(path.read_bytes()))
    except FileNotFoundError:
        return ()
    except (OSError, RemoteProtocolError, SchemaError) as error:
        log.warning("the stored bans cannot be read: %s", error)
        return ()
    return kept
