"""Rounds that other members have announced. A peer joins one once it has enough local steps."""

from __future__ import annotations

from collections.abc import Sequence

from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.messages import RoundBegins
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID


class Calls:
    """The announced rounds, by fragment."""

    def __init__(self, spec: CollectiveSpec, schedule: Schedule) -> None:
        self._enough = spec.early_share * spec.local_steps
        self._schedule = schedule
        self._versions: dict[int, int] = {}
        """The version of each fragment's announced round."""
        self.latest: dict[int, tuple[PeerID, RoundBegins]] = {}
        """Each fragment's latest announcement, and its sender."""
        self._deferred: dict[int, dict[PeerID, RoundBegins]] = {}
        """By fragment, each member's latest announcement during our current round."""

    def note(self, peer: PeerID, call: RoundBegins, fragment: Fragment) -> None:
        """Keep an announcement. It is sent once, and may come before our previous round has ended."""
        self.latest[call.fragment] = peer, call
        if fragment.round != "none":
            self._deferred.setdefault(call.fragment, {})[peer] = call

    def take_deferred(self, fragments: Sequence[Fragment]) -> list[tuple[PeerID, RoundBegins]]:
        """Return and forget the announcements that came during a round which has ended since.

        One of that round itself needs an answer only if we took the round alone.
        """
        ended = [index for index in self._deferred if fragments[index].round == "none"]
        return [
            (peer, call)
            for index in ended
            for peer, call in self._deferred.pop(index).items()
            if call.version > fragments[index].round_version or len(fragments[index].group) == 1
        ]

    def hear(self, index: int, version: int, *, step: int) -> None:
        """Record an announcement, unless its round is later than our next one."""
        if version <= step or version == self._schedule.next_due(index, step):
            self._versions[index] = max(version, self._versions.get(index, 0))

    def follow(self, fragments: Sequence[Fragment], step: int, *, blocked: bool) -> tuple[int, int]:
        """Join the rounds that have enough local steps. Return the new step and the early joins.

        Args:
          blocked: training waits for a mean. Earlier rounds are then joined with any number of
            steps, because their members may be waiting for us in turn.
        """
        early = 0
        for index, version in list(self._versions.items()):
            fragment = fragments[index]
            # The last round takes any work. An empty update would dilute it, so one step is awaited.
            lacks_only_step = not fragment.trained and step + 1 == version
            is_last = version == self._schedule.steps
            enough = fragment.trained >= self._enough or (is_last and not lacks_only_step)
            enough |= blocked and version <= step
            is_over = fragment.round_version >= version or fragment.round != "none"
            if is_over or enough:
                del self._versions[index]
            if enough and not is_over:
                early += step < version
                step = max(step, version)
                fragment.called_to = version
        return step, early
