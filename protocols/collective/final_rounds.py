"""The end of a run: after its last step, every fragment is averaged once more, without momentum.

A peer has finished only with the result of such a round, and takes its last attempt alone. One that
adopts the final state without having been in a final round discards its remaining work, because
the others may have exported that state already.
"""

from __future__ import annotations

from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.state import PeerState


def due(state: PeerState) -> list[int]:
    """Return the fragments that need a final round, for our work or a member's.

    After a missed round there are none until the members' status is known.
    """
    if state.is_unsure() or not state.options.has_data:
        return []
    nobody_else = state.progress.settled and not state.progress.has_rounds
    return [
        index
        for index, fragment in enumerate(state.fragments)
        if fragment.round == "none"
        and (
            fragment.trained or fragment.is_called or (nobody_else and _lacks_last(state, fragment))
        )
        and fragment.round_version < state.last_version
        and not state.progress.is_after(index)
    ]


def join(state: PeerState, fragment: Fragment, version: int) -> None:
    """Join a final round for a member's remaining work, since no other peer may be due to."""
    if fragment.round_version < version <= state.last_version:
        fragment.called_to = version


def ended_without_us(state: PeerState, fragment: Fragment) -> bool:
    return fragment.version >= state.schedule.steps > fragment.round_version


def follow_poll(state: PeerState) -> None:
    """Join the final rounds that a poll has found, or poll again until they have ended."""
    # Polling again would keep a peer that has missed a round out of the final one.
    is_waiting = state.is_idle() and not due(state)
    if is_waiting and state.progress.has_rounds and are_missing(state):
        state.progress.doubt(state.now_s)
    for index, version in state.progress.rounds.items():
        join(state, state.fragments[index], version)


def are_missing(state: PeerState) -> bool:
    return any(_lacks_last(state, fragment) for fragment in state.fragments)


def _lacks_last(state: PeerState, fragment: Fragment) -> bool:
    """Tell whether a fragment has had no final round, and may still get one."""
    is_open = state.options.has_data and fragment.round_version < state.last_version
    return is_open and fragment.version < state.schedule.steps
