"""`python homes_link.py TAP TAP MILLISECONDS`: forward frames between two tap devices after a fixed delay.

Many kernels lack netem. Like netem, this program neither drops nor reorders frames. It passes TCP segments of up to 64 KiB
without splitting them, so it takes little CPU time from the nodes that are being measured.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Final

# From linux/if_tun.h.
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_TAP_WITH_OFFLOAD_HEADER: Final = 0x0002 | 0x1000 | 0x4000
_CHECKSUM_AND_SEGMENTATION: Final = 0x01 | 0x02 | 0x04
_FRAME_BYTES_MAX: Final = 1 << 17


def open_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITH_OFFLOAD_HEADER))
    fcntl.ioctl(tap, _TUNSETOFFLOAD, _CHECKSUM_AND_SEGMENTATION)
    return tap


def forward(one: int, other: int, delay_s: float) -> None:
    """Forward in both directions until the process is killed."""
    opposite = {one: other, other: one}
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for tap in select.select([one, other], [], [], wait_s)[0]:
            with suppress(BlockingIOError):
                while frame := os.read(tap, _FRAME_BYTES_MAX):
                    in_flight.append((time.monotonic() + delay_s, opposite[tap], frame))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, tap, frame = in_flight.popleft()
            os.write(tap, frame)


if __name__ == "__main__":
    taps = open_tap(sys.argv[1]), open_tap(sys.argv[2])
    os.write(sys.stdout.fileno(), b"ready\n")
    forward(*taps, float(sys.argv[3]) / 1000)
