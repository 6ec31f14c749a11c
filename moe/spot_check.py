"""Spot checks by keepers that a host's outputs match its experts' snapshots.

A trainer calls hosts continuously and keeps successive snapshots of some of their experts. An output
produced between two snapshots is normally closer to one of their outputs than those are to each
other. The check needs no extra traffic, and a host cannot tell which responses are checked.

Hosts that announce an expert but never respond are also detected, so a false claim cannot block it.

Not detected: a host that corrupts the state itself and responds consistently with it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

import torch
import trio
from torch import Tensor

from murmura.moe.disk import Held, tensors_of
from murmura.moe.network import Answered
from murmura.moe.server import Expert
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.hosting.compute import ComputeThread

log = logging.getLogger(__name__)

ROWS_CHECKED: Final = 16
_PAUSE_S: Final = 5.0
_SHARE: Final = 0.01
"""Fraction of the compute thread's time for checks, which matters for large experts."""
_STRIKES: Final = 3
"""This many wrong responses are not an accident."""
_FORGIVEN: Final = 0.1
"""Fraction of a strike that each correct response removes."""
_FAR: Final = 0.2
"""Tolerance relative to the output's norm, for hardware differences and non-monotonic steps."""

_WITHHELD_S: Final = 120.0
"""A host is considered to withhold an expert once all calls to it have failed for this long."""
_CALLS_MIN: Final = 5
_SILENCES_MAX: Final = 4096

Build: TypeAlias = Callable[[ExpertUID, int, Mapping[str, Tensor] | None], Expert]


@dataclass(frozen=True, slots=True)
class _Noted:
    host: PeerID
    age: tuple[int, int]
    """Generation and version of the expert that answered."""
    x: Tensor
    y: Tensor


@dataclass(slots=True)
class _Silence:
    """A streak of consecutive failed calls."""

    since_s: float
    last_s: float
    calls: int = 0


class SpotChecker:
    """Checks the hosts of the experts that this node is a keeper of.

    Args:
      kept: The local snapshots, by expert.
      build: Builds an expert from a state, on the compute thread.
      found_false: Called with a host whose outputs do not match its experts.
    """

    def __init__(
        self,
        kept: Callable[[], Mapping[ExpertUID, SnapshotOffer]],
        build: Build,
        compute: ComputeThread,
        codec: ComputeThread,
        *,
        found_false: Callable[[PeerID], None],
    ) -> None:
        self.looks = 0
        self.found = 0
        """Number of detections. A host counts each time it is caught."""
        self._kept = kept
        self._build = build
        self._compute = compute
        self._codec = codec
        self._found_false = found_false
        self._noted: dict[ExpertUID, _Noted] = {}
        self._silences: dict[tuple[ExpertUID, PeerID], _Silence] = {}
        self._strikes: dict[PeerID, float] = {}
        self._due_s = 0.0

    def responded(self, uid: ExpertUID, host: PeerID) -> None:
        """Record that a host serves an expert."""
        self._silences.pop((uid, host), None)

    def answered(self, answered: Answered, x: Tensor) -> None:
        """Record a response. The first after a snapshot is sure to precede the next snapshot."""
        self.responded(answered.uid, answered.peer)
        kept = self._kept().get(answered.uid)
        if kept is None or kept.host != answered.peer or answered.uid in self._noted:
            return
        age = answered.output.epoch, answered.output.version
        rows = slice(ROWS_CHECKED)
        self._noted[answered.uid] = _Noted(
            answered.peer, age, x[rows].detach().clone(), answered.y[rows].detach().clone()
        )

    def absent(self, uid: ExpertUID, host: PeerID) -> None:
        """Record a failed call. A host that is merely down is replaced long before this has any effect."""
        if uid not in self._kept():
            return  # we could not take it over
        now_s = trio.current_time()
        silence = self._silences.pop((uid, host), None)
        if silence is None or now_s - silence.last_s > 2 * _WITHHELD_S:
            silence = _Silence(now_s, now_s)
        silence.last_s = now_s
        silence.calls += 1
        if silence.calls >= _CALLS_MIN and now_s - silence.since_s >= _WITHHELD_S:
            log.warning(
                "adopting the experts of an unresponsive host: expert=%s peer=%s", uid, host
            )
            self._found_false(host)  # not counted: it may only be slow
            return
        self._silences[uid, host] = silence
        if len(self._silences) > _SILENCES_MAX:
            del self._silences[next(iter(self._silences))]

    async def renewed(
        self, uid: ExpertUID, before: Held | None, after: Held, expected: Mapping[str, TensorSpec]
    ) -> None:
        """Handle a newer snapshot: if a check is due, check the response since the previous one."""
        noted = self._noted.pop(uid, None)
        if noted is None or before is None:
            return
        if trio.current_time() < self._due_s and noted.host not in self._strikes:
            return
        hosts = {before.offer.host, after.offer.host, noted.host}
        generations = {before.offer.epoch, after.offer.epoch, noted.age[0]}
        if len(hosts) > 1 or len(generations) > 1:
            return
        if not before.offer.age <= noted.age <= after.offer.age:
            return
        self._due_s = trio.current_time() + _PAUSE_S
        states = [
            await self._codec.run_own(tensors_of, held.snapshot, expected)
            for held in (before, after)
        ]
        began_s = trio.current_time()
        far = await self._compute.run_own(self._is_far, uid, noted, states)
        now_s = trio.current_time()
        self._due_s = max(self._due_s, now_s + (now_s - began_s) / _SHARE)
        self._judge(uid, noted.host, far=far)

    def _is_far(self, uid: ExpertUID, noted: _Noted, states: list[Mapping[str, Tensor]]) -> bool:
        """On the compute thread."""
        expert = self._build(uid, noted.age[0], states[0])
        x = noted.x.to(expert.hosted.device)
        with torch.no_grad():
            before = expert.hosted.module(x).cpu()
            expert.hosted.load(states[1])
            after = expert.hosted.module(x).cpu()
        return is_far(noted.y, before, after)

    def _judge(self, uid: ExpertUID, host: PeerID, *, far: bool) -> None:
        self.looks += 1
        strikes = self._strikes.pop(host, 0.0) + (1.0 if far else -_FORGIVEN)
        if far:
            log.warning("expert output failed a spot check: expert=%s peer=%s", uid, host)
        if strikes > _STRIKES - 1:
            self._find_false(host)
        elif strikes > 0:
            self._strikes[host] = strikes

    def _find_false(self, host: PeerID) -> None:
        log.warning("adopting the experts of a faulty host: peer=%s", host)
        self.found += 1
        self._found_false(host)


def is_far(answer: Tensor, before: Tensor, after: Tensor) -> bool:
    """Return whether no state between the two snapshots could have produced this output."""
    if answer.shape != before.shape:
        return True
    moved = float((after - before).norm())
    size = max(float(before.norm()), float(after.norm()))
    off = min(float((answer - before).norm()), float((answer - after).norm()))
    return not off <= 2 * moved + _FAR * size  # true of NaN as well
