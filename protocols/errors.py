"""Errors by responsible party: this program, a peer, or the operator who supplies a run's files."""

from __future__ import annotations

from murmura.protocols.ids import PeerID


class ProtocolError(Exception):
    """A protocol violation. Raise one of the two subclasses, which say who is at fault."""


class LocalProtocolError(ProtocolError):
    """A local bug. It is never caught: the supervisor reports it and restarts the node."""


class RemoteProtocolError(ProtocolError):
    """A peer violated the protocol. The shell drops and counts its message, and may disconnect.

    Args:
      reason: one sentence for a log line; never contains text taken from the peer.
      peer: the sender, if the decoder knows it. Otherwise the shell adds it with `blaming`.
    """

    def __init__(self, reason: str, peer: PeerID | None = None) -> None:
        super().__init__(reason if peer is None else f"{reason} (peer {peer})")
        self.reason = reason
        self.peer = peer

    def blaming(self, peer: PeerID) -> RemoteProtocolError:
        """Return the same error with its sender named."""
        return RemoteProtocolError(self.reason, peer)


class DataError(Exception):
    """The run's data or model cannot be used on this machine. The message says what to do."""
