"""Remember who held each stage, so that status can name the member that a stalled run needs."""

from __future__ import annotations

from collections.abc import Collection

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Record, View


class Holders:
    def __init__(self, stages: int) -> None:
        self._holders: list[set[PeerID]] = [set() for _ in range(stages)]

    def learned(self, record: Record) -> None:
        """A new replica counts only if a holder is there to give it the state."""
        for stage, before in enumerate(self._holders):
            replicas = {member.peer for member in record.view.replicas(stage)}
            if replicas and (record.commits_step or replicas & before):
                self._holders[stage] = replicas

    def of(self, stage: int) -> Collection[PeerID]:
        return self._holders[stage]

    def lost(self, view: View, silent: Collection[PeerID]) -> dict[int, set[PeerID]]:
        """Return the stages whose holders are all gone, with those holders."""
        return {
            stage: holders
            for stage, holders in enumerate(self._holders)
            if holders and all(peer in silent or peer not in view for peer in holders)
        }

    def awaited(self, view: View, silent: Collection[PeerID]) -> str:
        """Describe the first stage whose holders are all gone, or return an empty string."""
        lost = list(self.lost(view, silent).items())
        if not lost:
            return ""
        stage, holders = lost[0]
        role = "the only holder" if len(holders) == 1 else f"one of {len(holders)} holders"
        more = f" (other stages without a holder: {len(lost) - 1})" if len(lost) > 1 else ""
        return f"the return of {min(holders).short}, {role} of stage {stage}{more}"
