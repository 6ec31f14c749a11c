"""The policies of a run without a recipe: every peer trains all steps, on a fixed schedule.

In addition to the rules of `Collective`:
  - A fragment's outer gradient is averaged at the steps that `Schedule` names. The mean is applied
    `overlap_steps` later, or when it arrives. After `overlap_steps_max` the peer waits for it.
  - A member that starts a round announces it. Peers with enough local steps join at once and skip
    to its step, so the fastest sets the pace and stragglers contribute what they have.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from murmura.protocols.collective import announcements, final_rounds
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    ApplyMean,
    BeginRound,
    CollectiveEffect,
    CollectiveEvent,
    Job,
    TrainStep,
)
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.messages import Leaving, Overtaken, RoundBegins
from murmura.protocols.collective.policies import JobResult, PlanningEvent
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.state import PeerOptions, PeerState
from murmura.protocols.core import ContactsFound, Received, Trained
from murmura.protocols.ids import PeerID

_LOST_MAX_S: Final = 30.0
"""The longest that training waits for status answers, so that no member can stall it."""


def fixed_collective(
    own: PeerID, spec: CollectiveSpec, schedule: Schedule, options: PeerOptions
) -> Collective[FixedPlanning]:
    state = PeerState(own, spec, schedule, options)
    return Collective(state, FixedPlanning(state), OpenMembership(state))


class FixedPlanning:
    """The `Planning` that follows a `Schedule`."""

    wake_at_s = math.inf

    def __init__(self, state: PeerState) -> None:
        self._state = state

    @property
    def is_blocked(self) -> bool:
        state = self._state
        return any(
            fragment.round in ("averaging", "arrived")
            and state.step - fragment.begun_at_step >= state.spec.tau_max
            for fragment in state.fragments
        )

    @property
    def steps_to_average(self) -> int:
        state = self._state
        due = (state.schedule.next_due(i, state.step) for i in range(len(state.fragments)))
        return max(0, min(due) - state.step)

    @property
    def is_last_step(self) -> bool:
        return self._state.step + 1 >= self._state.schedule.steps

    # --- what has happened ---

    def start(self) -> None:
        """The schedule does not depend on time."""

    def handle(self, event: PlanningEvent) -> Sequence[CollectiveEffect]:
        match event:
            case Received(_, peer, RoundBegins() as call):
                return announcements.called(self._state, peer, call)
            case Received(_, peer, Overtaken() as message):
                return announcements.overtaken(self._state, peer, message)
            case Received(_, peer, Leaving()):
                return announcements.member_left(self._state, peer, self._waits_only_for)
        return ()

    def _waits_only_for(self, peer: PeerID, index: int) -> bool:
        state = self._state
        fragment = state.fragments[index]
        ours = RoundBegins(index, fragment.round_version, fragment.lineage_hash)
        return state.is_alone_with(peer) and state.calls.latest.get(index) != (peer, ours)

    def job_done(self, job: Job, result: JobResult) -> None:
        state = self._state
        if isinstance(result, Trained) and not state.divergence.halted:
            state.step = min(state.step + 1, state.schedule.steps)

    def follow_poll(self) -> None:
        state = self._state
        self._follow_step()
        if not state.is_at_end:
            for index, version in state.progress.rounds.items():
                state.calls.hear(index, version, step=state.step)

    def _follow_step(self) -> None:
        """Skip to the step that the others have reached."""
        state = self._state
        step = state.progress.step
        if step >= state.schedule.steps and state.progress.is_behind:
            return  # if the fetch fails, our older state must not pass for the final one
        ahead = step - state.step
        comes = not state.ready and not state.options.kept and step > 0
        if comes or (ahead > 0 and (not state.ready or ahead > state.spec.local_steps)):
            state.step = min(step, state.schedule.steps)

    def follow_calls(self) -> None:
        state = self._state
        state.step, early = state.calls.follow(state.fragments, state.step, blocked=self.is_blocked)
        state.joined_early += early

    # --- what to do ---

    def next_job(self) -> TrainStep | BeginRound | None:
        state = self._state
        for index in self._due():
            return self.begin(index)
        if self.is_blocked or self._is_lost() or state.is_at_end:
            return None
        return TrainStep(state.step)

    def next_due(self, index: int, after: int) -> int:
        return self._state.schedule.next_due(index, after)

    def begin(self, index: int) -> BeginRound:
        return self._state.begin_round(index)

    def apply(self, index: int) -> ApplyMean | None:
        state = self._state
        fragment = state.fragments[index]
        overlap = state.step - fragment.begun_at_step
        ends = state.is_leaving or state.stopping.wanted or state.is_at_end
        if overlap < state.spec.overlap_steps and not ends:
            return None
        return ApplyMean(index, overlap > 0, fragment.round_version, fragment.next_hashes)

    def requests(self) -> Sequence[CollectiveEffect]:
        return ()

    def _due(self) -> list[int]:
        """Return the fragments that have local steps and a round to start now."""
        state = self._state
        if state.is_at_end:
            return final_rounds.due(state)
        return [
            index
            for index, fragment in enumerate(state.fragments)
            if ((self._is_due(index) and fragment.trained) or fragment.is_called)
            and fragment.round == "none"
            and not state.must_ask_before(index)
        ]

    def _is_due(self, index: int) -> bool:
        state = self._state
        due = state.schedule.due(state.step)
        return index in due and state.fragments[index].round_version < state.step

    def _is_lost(self) -> bool:
        """Tell whether training must wait, because a round is due while we are catching up."""
        state = self._state
        lost = any(
            fragment.round == "none" and self._is_due(index) and state.must_ask_before(index)
            for index, fragment in enumerate(state.fragments)
        )
        until_s = state.progress.since_s + _LOST_MAX_S
        if not lost or state.now_s >= until_s:
            return False
        state.waits_until_s = until_s
        return True


class OpenMembership:
    """The `Membership` in which every peer in the DHT is a contact, and takes part."""

    wake_at_s = math.inf
    may_start = True
    only_follows = False
    sleeps = False

    def __init__(self, state: PeerState) -> None:
        self._state = state

    @property
    def others(self) -> int:
        return len(self._state.contacts)

    def screen(self, event: CollectiveEvent) -> CollectiveEvent:
        if isinstance(event, ContactsFound):
            self._state.contact_all(event.peers)
        return event

    def answers_call(self, peer: PeerID) -> bool:
        return True

    def update(self) -> Sequence[CollectiveEffect]:
        return ()

    def requests(self, *, polls: bool) -> Sequence[CollectiveEffect]:
        return ()
