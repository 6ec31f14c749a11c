"""Home links for the machines of a simulated world."""

from __future__ import annotations

from typing import Final
from unittest import mock

from murmura.swarm.inputs.files import manifests
from murmura.swarm.pipeline.transfer import lanes
from murmura.swarm.runtime.averaging import all_reduce
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.calls.guard import MinimumRate
from murmura.swarm.runtime.state.manifest import SMALL_CHUNK_BYTES
from testkit.fakes.host import Access
from testkit.world.world import World

HOME_UPLOAD_BYTES_S: Final = 20e6 / 8
_DOWNLOAD_FACTOR: Final = 5


def home(upload_bytes_s: float = HOME_UPLOAD_BYTES_S, scale: float = 1.0) -> Access:
    return Access(upload_bytes_s, _DOWNLOAD_FACTOR * upload_bytes_s, scale)


def connect_homes(
    world: World, upload_bytes_s: float = HOME_UPLOAD_BYTES_S, scale: float = 1.0
) -> None:
    """Give this link to every machine that has no entry in `world.internet.access` yet.

    Args:
      scale: Tensors count this many times, both on the links and for the nodes' minimum rates.
    """
    world.internet.access.default_factory = lambda: home(upload_bytes_s, scale)
    moved, seconds_for = ProgressDeadline.moved, MinimumRate.seconds_for
    for owner, name, value in (
        (ProgressDeadline, "moved", lambda self, amount: moved(self, amount * scale)),
        (MinimumRate, "seconds_for", lambda self, size: seconds_for(self, size * scale)),
        (all_reduce, "_SLOW_BYTES_PER_S", all_reduce._SLOW_BYTES_PER_S / scale),
        (lanes, "_SLOW_UPLOAD", lanes._SLOW_UPLOAD / scale),
        # A larger model has more chunks, not larger ones, and every member fetches its header's chunk.
        (manifests, "CHUNK_BYTES", SMALL_CHUNK_BYTES if scale > 1 else manifests.CHUNK_BYTES),
    ):
        mock.patch.object(owner, name, value).start()  # the simulation has its own process
