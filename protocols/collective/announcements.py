"""How a peer reacts when a member begins a round, says that it has moved on, or leaves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from murmura.protocols.collective import final_rounds
from murmura.protocols.collective.events import CollectiveEffect
from murmura.protocols.collective.messages import Overtaken, RoundBegins
from murmura.protocols.collective.state import PeerState
from murmura.protocols.core import Send
from murmura.protocols.ids import PeerID

CALLED_MAX: Final = 64
"""Members to which a round is announced. The rendezvous peer notifies the others."""


def called(state: PeerState, peer: PeerID, call: RoundBegins) -> Sequence[CollectiveEffect]:
    """Handle a member's announcement of a round, which we join as early as we may."""
    fragment = state.fragments[call.fragment]
    if not state.ready:
        return []
    if call.line in fragment.hashes[1:]:
        return [Send(peer, Overtaken(call.fragment, fragment.lineage_hash))]
    state.calls.note(peer, call, fragment)
    if fragment.round == "none":
        if call.line != fragment.lineage_hash:
            state.progress.doubt(state.now_s)  # it has another outer state
        elif state.is_at_end:
            final_rounds.join(state, fragment, call.version)
        else:
            state.calls.hear(call.fragment, call.version, step=state.step)
    elif call.version > fragment.round_version and state.is_alone_with(peer):
        return state.cancel_round(call.fragment)
    elif call.line != fragment.lineage_hash and call.version <= fragment.round_version:
        state.progress.doubt(state.now_s)  # the run has forked
    elif call.version < fragment.round_version and state.is_alone_with(peer):
        ours = RoundBegins(call.fragment, fragment.round_version, fragment.lineage_hash)
        return [Send(peer, ours)]
    return []


def overtaken(state: PeerState, peer: PeerID, message: Overtaken) -> list[CollectiveEffect]:
    """Handle the answer that a round of ours starts from an outdated state."""
    index = message.fragment
    has_left = state.stopping.has_gone(state.now_s, peer)
    known = index < len(state.fragments) and (peer in state.contacts or has_left)
    if not known or not state.ready or message.line in state.fragments[index].hashes:
        return []
    state.progress.doubt(state.now_s)
    return state.cancel_round(index) if state.is_alone_with(peer) else []


def member_left(
    state: PeerState, peer: PeerID, waits_only_for: Callable[[PeerID, int], bool]
) -> list[CollectiveEffect]:
    """Forget a member, and cancel the rounds that we started before we knew that it had left.

    Args:
      waits_only_for: tells whether a fragment's round needs a peer that has not begun it.
    """
    effects = [
        effect
        for index, fragment in enumerate(state.fragments)
        if (state.stopping.wanted and peer in fragment.group) or waits_only_for(peer, index)
        for effect in state.cancel_round(index)
    ]
    if peer in state.contacts or any(peer in fragment.group for fragment in state.fragments):
        state.stopping.left(state.now_s, peer)
        state.contacts = tuple(other for other in state.contacts if other != peer)
    return effects
