"""A relay's token, and the runs that use it."""

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.relay_access import ROOM_MAX, RelayLocation, RelayToken

PEERS = [PeerID.from_ed25519(bytes([number]) * 32) for number in range(ROOM_MAX + 1)]
ONE, OTHER = RunID(b"1" * 32), RunID(b"2" * 32)
TOKEN = RelayToken(
    at=RelayLocation(peer=PEERS[0], addresses=("/ip4/127.0.0.1/tcp/4001",)), secret=b"s" * 32
)
