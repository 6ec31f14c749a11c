"""The operator's upload and download bandwidth limits, shared by all streams of the node."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

import trio

from murmura.protocols.ids import PeerID

_BURST_S: Final = 0.25
"""Maximum burst. Short enough not to disturb a video call on the same link."""
PART_BYTES: Final = 64 * 1024
"""Rate-limited traffic moves in pieces of this size, which keeps low rates smooth."""
SHORT_BYTES: Final = 1024
"""Writes up to this size pass the queued tensors, behind which protocol messages would time out."""


class TokenBucket:
    """Rate limiter. A caller that overdraws the bucket waits until it has refilled, in FIFO order."""

    def __init__(self, bytes_per_s: float) -> None:
        if not bytes_per_s > 0:
            raise ValueError(
                f"a rate limit is a positive number of bytes per second, not {bytes_per_s}"
            )
        self._bytes_per_s = bytes_per_s
        self._level = _BURST_S * bytes_per_s
        self._updated_s: float | None = None

    async def take(self, byte_count: int) -> None:
        """Wait until `byte_count` bytes may pass."""
        if wait_s := self.charge(byte_count):
            await trio.sleep(wait_s)

    def charge(self, byte_count: int) -> float:
        """Take bytes from the bucket, and return the time until it is no longer overdrawn."""
        now_s = trio.current_time()
        if self._updated_s is not None:
            earned = (now_s - self._updated_s) * self._bytes_per_s
            self._level = min(self._level + earned, _BURST_S * self._bytes_per_s)
        self._updated_s = now_s
        self._level -= byte_count
        return max(0.0, -self._level / self._bytes_per_s)


class Rates:
    """A node's limiters for both directions. Pass the same object to every Caller and Service."""

    def __init__(
        self, *, upload_bytes_per_s: float | None = None, download_bytes_per_s: float | None = None
    ) -> None:
        """Args:
        upload_bytes_per_s: None is unlimited. Below 16 kB/s per busy stream, peers disconnect (MinimumRate).
        """
        self.limit(upload_bytes_per_s, download_bytes_per_s)
        self.sent_bytes = 0
        self.received_bytes = 0
        self.hub_bytes = 0
        """Metered downloads from the Hugging Face Hub. The two counts above are of peers."""
        self.sibling_bytes = 0
        """All traffic of the nodes that this one runs on further devices."""
        self.total_bytes_max = math.inf
        """The value of `total_bytes` at which the operator's allowance will be used up."""
        self.is_exhausted = False
        """The operator's allowance is used up, so the node must not serve files or relay."""
        self.heard_s = -math.inf
        """When data was last received from any peer."""
        self._files_bytes_per_s = math.inf
        self._files_paced_until_s = self._files_free_s = -math.inf
        self._files_unpaced: Collection[PeerID] = ()

    def limit(self, upload_bytes_per_s: float | None, download_bytes_per_s: float | None) -> None:
        """Replace both limits, also for open streams."""
        self._upload = TokenBucket(upload_bytes_per_s) if upload_bytes_per_s is not None else None
        self._short = TokenBucket(upload_bytes_per_s) if upload_bytes_per_s is not None else None
        self._download = (
            TokenBucket(download_bytes_per_s) if download_bytes_per_s is not None else None
        )
        self.upload_bytes_per_s = upload_bytes_per_s

    def pace_files(
        self, bytes_per_s: float, seconds: float, exempt: Collection[PeerID] = ()
    ) -> None:
        """Keep the uploads of files to this rate for a while, because training needs the link."""
        self._files_unpaced = exempt
        self._files_bytes_per_s = bytes_per_s
        self._files_paced_until_s = trio.current_time() + seconds

    def file_wait_s(self, peer: PeerID, byte_count: int) -> float:
        """Return how long a chunk of a file must wait. With 0, it counts as sent."""
        now_s = trio.current_time()
        if now_s >= self._files_paced_until_s or peer in self._files_unpaced:
            return 0.0
        if now_s < self._files_free_s:
            return min(self._files_free_s, self._files_paced_until_s) - now_s
        self._files_free_s = now_s + byte_count / self._files_bytes_per_s
        return 0.0

    @property
    def total_bytes(self) -> int:
        return self.sent_bytes + self.received_bytes + self.hub_bytes + self.sibling_bytes

    async def sending(self, byte_count: int) -> None:
        self.sent_bytes += byte_count
        if self._upload is None or self._short is None:
            return
        if byte_count <= SHORT_BYTES:
            self._upload.charge(byte_count)  # later tensors wait for it instead
            await self._short.take(byte_count)
        else:
            await self._upload.take(byte_count)

    async def receiving(self, byte_count: int) -> None:
        self.received_bytes += byte_count
        self.heard_s = trio.current_time()
        if self._download is not None:
            await self._download.take(byte_count)

    async def receiving_from_hub(self, byte_count: int) -> bool:
        """Share the download rate with peers' traffic, and return whether allowance is left."""
        self.hub_bytes += byte_count
        if self._download is not None:
            await self._download.take(byte_count)
        return self.total_bytes < self.total_bytes_max

    def upload_part(self, byte_count: int) -> int:
        """Return how many of `byte_count` bytes to send at once."""
        return byte_count if self._upload is None else min(byte_count, PART_BYTES)

    def download_part(self, byte_count: int) -> int:
        return byte_count if self._download is None else min(byte_count, PART_BYTES)


UNLIMITED: Final = Rates()
