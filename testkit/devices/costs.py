"""The cost model of a GPU. Its constants are assumptions, and all recorded figures depend on them.

The host queues kernels, and the card takes each at the speed of its arithmetic or of its memory.
Each stream and each thread has its own clock, and all streams share the bus.
Caches, fragmentation and `torch.compile` are not modelled.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import NamedTuple

from testkit.devices import streams


class Card(NamedTuple):
    """Sustained speeds, and a typical machine around the card."""

    name: str
    capability: tuple[int, int]
    free_gib: float
    tflops16: float
    tflops32: float
    gb_s: float
    cores: int
    host_gib: int
    host_slowdown: float


CARDS = {
    "4090": Card("RTX 4090", (8, 9), 23.0, 150, 50, 900, 16, 64, 1.0),
    "3060": Card("RTX 3060", (8, 6), 11.2, 24, 8, 320, 12, 32, 1.3),
    "T4": Card("Tesla T4", (7, 5), 14.5, 24, 4, 240, 2, 12, 2.5),
}
HOST_US = {"launches": 10.0, "views": 2.0, "frozen_calls": 10.0, "nf4_calls": 25.0, "waits": 10.0}
"""On a desktop CPU. The calls are dispatches of `FrozenWeight`, and calls of bitsandbytes."""
_KERNEL_S_MIN = 2e-6
_QUEUED_KERNELS = 1024
_BUS_BYTES_S = 10e9
_PAGEABLE_BYTES_S = 6e9
"""Of a copy from memory that is not pinned, for which the thread waits too."""
_PINNING_BYTES_S = 10e9
"""Of a copy into pinned memory, on a desktop CPU."""


class Timeline:
    """Counts the work of a host and its card, and keeps a clock for each."""

    def __init__(self, card: Card) -> None:
        self._card = card
        self.now_s = 0.0
        """The clock of the thread that is running."""
        self._queues = defaultdict(lambda: deque([0.0], _QUEUED_KERNELS))
        self._bus_free_s = 0.0
        self.counts = Counter(launches=0, waits=0)
        self.launches = Counter()
        """By operator."""

    @property
    def _ends_s(self) -> deque[float]:
        return self._queues[streams.current()]

    def end_of(self, stream: streams.Stream) -> float:
        return self._queues[stream][-1]

    def wait_until(self, time_s: float) -> None:
        self.now_s = max(self.now_s, time_s)

    def pin(self, size: int) -> None:
        self.now_s += size / _PINNING_BYTES_S * self._card.host_slowdown

    def on_host(self, kind: str, count: int = 1) -> None:
        seconds = count * HOST_US[kind] * self._card.host_slowdown / 1e6
        self.counts.update({kind: count, "host_ms": 1e3 * seconds})
        awaited_s = self._ends_s[-1 if kind == "waits" else 0]
        self.now_s = max(self.now_s, awaited_s) + seconds

    def launch(
        self, name, moved, flops=0, *, is_float32=False, copied=0, is_pageable=False, count=1
    ) -> None:
        """Queue kernels that move these bytes on the card, and copy those to or from the host."""
        card = self._card
        arithmetic_s = flops / 1e12 / (card.tflops32 if is_float32 else card.tflops16)
        bus_bytes_s = _PAGEABLE_BYTES_S if is_pageable else _BUS_BYTES_S
        seconds = max(arithmetic_s, moved / card.gb_s / 1e9, copied / bus_bytes_s)
        seconds += count * _KERNEL_S_MIN
        self.on_host("launches", count)
        end_s = max(self.now_s, self._ends_s[-1], self._bus_free_s if copied else 0) + seconds
        self._ends_s.append(end_s)
        if copied:
            self._bus_free_s = end_s
        if is_pageable:
            self.wait_until(end_s)
        if streams.current() is not streams.DEFAULT:
            self.counts.update(streamed_gb=copied / 1e9)
            return
        self.launches[name] += count
        self.counts.update(tflop=flops / 1e12, float32_tflop=is_float32 * flops / 1e12)
        self.counts.update(moved_gb=moved / 1e9, card_ms=1e3 * seconds)

    def figures(self) -> dict[str, float]:
        found = {"ms": 1e3 * max(self.now_s, self._ends_s[-1]), **self.counts}
        return {key: round(value, 2) for key, value in found.items()}
