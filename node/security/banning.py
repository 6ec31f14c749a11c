"""The node's bans: kept in the state folder, and enforced on those who are connected already."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import msgpack
import trio

from murmura.node.host.files import write_atomically
from murmura.protocols.bans import BAN_S, BANS_MAX, REASON_MAX, Ban, Bans
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.ports import Host
from murmura.protocols.schema import SchemaError, Size, decode, encode

log = logging.getLogger(__name__)

FILE: Final = "bans.msgpack"
"""In the state folder: a ban is the node's, whatever its run."""
LOOK_EVERY_S: Final = 10.0
"""Who is banned may connect again; it gets nothing but the connection, and not for long."""


class Banning:
    """The service that keeps banned peers away. Its object outlives restarts of its task, as all services do.

    Args:
      host: the transport itself, which names banned peers as well.
    """

    name = "bans"

    def __init__(self, state_dir: Path, host: Host, unix_s: Callable[[], float]) -> None:
        self._path = state_dir / FILE
        self._host = host
        self._unix_s = unix_s
        self._bans = Bans(_read(self._path))
        self._changed = trio.Event()
        self.problem = ""
        """Why the others do not hear this node, when they have evidence against it."""

    def is_banned(self, peer: PeerID) -> bool:
        return self._bans.is_banned(peer, self._unix_s())

    def live(self) -> Sequence[Ban]:
        """Return the bans that have not ended; not the pardons."""
        return [ban for ban in self._bans.live(self._unix_s()) if not ban.pardoned]

    def ban(self, peer: PeerID, reason: str, *, for_s: float = BAN_S, proof: bytes = b"") -> bool:
        """Hear a peer no more; False when evidence is no news. Raises NodeError when it holds for this life of the node only."""
        return self._add(peer, reason, for_s, proof=proof)

    def pardon(self, peer: PeerID) -> bool:
        """Hear a peer again, whatever evidence there is; False when it was not banned. Raises NodeError as `ban` does."""
        return self.is_banned(peer) and self._add(peer, "", BAN_S, pardoned=True)

    def _add(
        self, peer: PeerID, reason: str, for_s: float, *, proof: bytes = b"", pardoned: bool = False
    ) -> bool:
        now_s = self._unix_s()
        ban = Ban(
            peer=peer, reason=reason[:REASON_MAX], since_s=now_s, until_s=now_s + for_s,
            proof=proof, pardoned=pardoned,
        )  # fmt: skip
        if not self._bans.add(ban, now_s):
            return False
        log.warning("%s: peer=%s reason=%a", "unbanned" if pardoned else "banned", peer, ban.reason)
        self._changed.set()
        write_atomically(self._path, bytes(msgpack.packb(encode(self._bans.live(now_s)))))
        return True

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Hang up on banned peers until cancelled."""
        task_status.started()
        while True:
            for peer in await self._host.peers():
                if self.is_banned(peer):
                    await self._host.disconnect(peer)
            with trio.move_on_after(LOOK_EVERY_S):
                await self._changed.wait()
            self._changed = trio.Event()

    async def drain(self, deadline_s: float) -> None:
        """Nothing is held here."""

    def status(self) -> dict[str, Any]:
        return {"banned": len(self.live())}


def _read(path: Path) -> Sequence[Ban]:
    """Return what a former life has kept. A damaged file is told, and costs the bans: the node can do without."""
    shape: Any = Annotated[tuple[Ban, ...], Size(0, BANS_MAX)]
    try:
        kept: Sequence[Ban] = decode(shape, unpack_untrusted(path.read_bytes()))
    except FileNotFoundError:
        return ()
    except (OSError, RemoteProtocolError, SchemaError) as error:
        log.warning("the stored bans cannot be read: %s", error)
        return ()
    return kept
