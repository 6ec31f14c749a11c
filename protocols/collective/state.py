"""What a collective peer knows, whichever policies it follows, and the transitions of a round."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.collective.events import BeginRound, CancelRound, CollectiveEffect, Job
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.joining import Calls
from murmura.protocols.collective.progress import POLL_S, PeerProgress
from murmura.protocols.collective.recipe import ROUNDS_MIN
from murmura.protocols.collective.rivals import Rivals
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.stopping import Stopping
from murmura.protocols.core import LookForContacts
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.divergence import Divergence

LAST_ROUNDS_MAX: Final = 8
"""Attempts at the final round. Their versions continue past the run's last step."""
REJECTIONS_MAX: Final = 6
"""Rejected means in a row, enough to suspend their sources. After that a peer continues alone."""
_LOOK_S: Final = 5.0
"""The minimum interval between DHT lookups that non-members can cause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerOptions:
    """How a peer starts, and what its shell can do."""

    rng: random.Random
    founds: bool = False
    """This peer creates the run, and fetches no state."""
    is_amended: bool = False
    """The members of an earlier phase start together."""
    kept: bool = False
    """`step` and `fragments` come from a checkpoint."""
    was_alone: bool = False
    """This peer has never had another member, so it resumes without waiting for one."""
    step: int = 0
    """The local steps that the initial state includes."""
    fragments: Sequence[Fragment] | None = None
    """The history of each fragment; None starts from the run's initial parameters."""
    verified: bool = False
    """Adopting an outer state discards the local steps, which were tied to the old one."""
    halts: bool = False
    """See `Divergence`."""
    has_data: bool = True
    """Without data a peer never trains, and is ready only with the run's final state."""
    has_begun: Callable[[], bool] = lambda: False
    """Tells whether others have trained, so that we must not start without them."""
    is_known: Callable[[PeerID], bool] = lambda peer: True
    """See `PeerProgress`."""
    is_member: Callable[[PeerID], bool] | None = None
    """See `Rivals`. None if the shell cannot test a state, so that the head count decides."""
    failover_s: float = math.inf
    """How long the reserve waits for seat holders that are all gone."""


class PeerState:
    """The state that the core shares with its policies. The shell only reads it."""

    def __init__(
        self, own: PeerID, spec: CollectiveSpec, schedule: Schedule, options: PeerOptions
    ) -> None:
        self.own = own
        self.spec = spec
        self.schedule = schedule
        self.options = options
        self.round_steps = spec.local_steps
        """A lead of more steps is clearly more work."""
        if spec.recipe:
            self.round_steps = min(spec.local_steps, max(1, schedule.steps // ROUNDS_MIN))

        self.now_s = 0.0
        """The time of the latest event."""
        self.ready = False
        self.step = options.step
        self.fragments = list(options.fragments or (Fragment() for _ in range(schedule.fragments)))
        self.job: Job | None = None
        self.waits_until_s = math.inf
        """When planning stops waiting for the others, if it has just declined to start a job."""
        self.divergence = Divergence(halts=options.halts)

        self.contacts: tuple[PeerID, ...] = ()
        self.calls = Calls(spec, schedule)
        self.progress = self._new_progress()
        self._looked_at_s = -math.inf
        self.stopping = Stopping()
        self.leaving_at_s = math.inf

        self.rounds = 0
        """Successful rounds, over all fragments."""
        self.missed = 0
        self.missed_in_row = 0
        self.rejected_in_row = 0
        self.rollbacks = 0
        self.joined_early = 0
        self.last_round_s: float | None = None

    def _new_progress(self) -> PeerProgress:
        rivals = None
        if (is_member := self.options.is_member) is not None:
            rivals = Rivals(lead=self.round_steps, steps=self.schedule.steps, is_member=is_member)
        return PeerProgress(
            self.own,
            rng=self.options.rng,
            is_known=self.options.is_known,
            lead_max=2 * self.spec.local_steps,
            rivals=rivals,
            # Without a recipe, a round waits this long for every peer in the DHT.
            awaits_rounds=bool(self.spec.recipe) or self.spec.gather_floor_s <= POLL_S,
        )

    # --- queries ---

    @property
    def is_at_end(self) -> bool:
        return self.step >= self.schedule.steps

    @property
    def last_version(self) -> int:
        return self.schedule.steps + LAST_ROUNDS_MAX

    @property
    def is_leaving(self) -> bool:
        return self.leaving_at_s < math.inf

    def is_idle(self) -> bool:
        """Tell whether no job is running and no round is in flight."""
        return self.job is None and all(fragment.round == "none" for fragment in self.fragments)

    def is_unsure(self) -> bool:
        """Tell whether we have missed a round, and do not know the members' status yet."""
        return self.missed_in_row > 0 and not self.progress.settled

    def must_ask_before(self, index: int) -> bool:
        """Tell whether we must catch up with the members before averaging this fragment."""
        has_missed = self.fragments[index].has_missed
        return self.progress.is_after(index) or (has_missed and not self.progress.settled)

    def is_alone_with(self, peer: PeerID) -> bool:
        """Tell whether there is no further peer. Two peers in different rounds would both stall."""
        return self.contacts in ((), (peer,))

    # --- contacts ---

    def others_among(self, peers: Iterable[PeerID]) -> tuple[PeerID, ...]:
        """Return the peers in order, without ourselves and those that have just left."""
        others = sorted(set(peers) - {self.own})
        return tuple(peer for peer in others if not self.stopping.has_gone(self.now_s, peer))

    def contact_all(self, peers: Iterable[PeerID]) -> None:
        found = self.others_among(peers)
        if self.ready and not set(found) <= set(self.contacts):
            self.progress.doubt(self.now_s)  # they may come from another partition
        self.contacts = found

    def look_up_members(self) -> list[CollectiveEffect]:
        """Look up the members again, because an unlisted peer has called. This is rate-limited."""
        if self.now_s < self._looked_at_s + _LOOK_S:
            return []
        self._looked_at_s = self.now_s
        return [LookForContacts()]

    # --- rounds ---

    def begin_round(self, index: int) -> BeginRound:
        fragment = self.fragments[index]
        version = max(self.step, fragment.round_version + 1)
        if fragment.is_called:
            version = fragment.called_to
        fragment.begin(version=version, step=self.step)
        # An empty outer gradient counts as one step, so that the peer can complete a group.
        weight = min(max(1, fragment.trained), int(self.spec.averaging.weight_max))
        alone = all(peer in self.progress.apart for peer in self.contacts)
        alone |= version >= self.last_version and fragment.version < self.schedule.steps
        alone |= self.rejected_in_row >= REJECTIONS_MAX * len(self.fragments)
        return BeginRound(index, version, fragment.lineage_hash, weight, alone)

    def cancel_round(self, index: int) -> list[CollectiveEffect]:
        fragment = self.fragments[index]
        is_open = fragment.round in ("beginning", "averaging")
        if not is_open or fragment.cancelled == fragment.round_version:
            return []
        fragment.cancelled = fragment.round_version
        return [CancelRound(index, fragment.round_version)]

    def miss_round(self, fragment: Fragment) -> None:
        """Keep the local steps for the next round, and poll the members' status before it."""
        fragment.round = "none"
        fragment.has_missed = True
        self.missed += 1
        self.missed_in_row += 1
        self.progress.doubt(self.now_s)

    def complete_round(self, index: int) -> None:
        """Record that a fragment's mean was applied."""
        fragment = self.fragments[index]
        fragment.averaged()
        self.progress.averaged(index, fragment.lineage_hash, fragment.group)
        self.rounds += 1
        self.missed_in_row = self.rejected_in_row = 0
        self.last_round_s = self.now_s
