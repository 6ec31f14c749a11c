"""The life of a node: the table, the facts that outlive states, and isolation."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.member.lifecycle import (
    TABLE,
    Drain,
    DrainAsked,
    Drained,
    Effect,
    Entered,
    Event,
    FellBehind,
    Joined,
    Leave,
    LeaveAsked,
    Lifecycle,
    LifecycleState,
    Paused,
    PeersCounted,
    Redial,
    Resumed,
    Started,
    Synced,
)

ISOLATED_AFTER_S = 30.0
PATHS: dict[LifecycleState, list[Event]] = {
    LifecycleState.STARTING: [],
    LifecycleState.JOINING: [Started(1)],
    LifecycleState.SYNCING: [Started(1), Joined(2, "a peer answered")],
    LifecycleState.SERVING: [Started(1), Joined(2, "a peer answered"), Synced(3, "step 7")],
    LifecycleState.ISOLATED: [Started(1), PeersCounted(40, 0)],
    LifecycleState.PAUSED: [Started(1), Paused(2, "asked")],
    LifecycleState.DRAINING: [Started(1), DrainAsked(2, "SIGTERM", 20)],
    LifecycleState.LEFT: [LeaveAsked(1, "SIGTERM again")],
}
"""How to get a fresh node into each state."""
EVENTS: list[Event] = [
    Started(50),
    Joined(50, "joined"),
    Synced(50, "synced"),
    FellBehind(50, "behind"),
    Paused(50, "paused"),
    Resumed(50, "resumed"),
    DrainAsked(50, "drain", 20),
    Drained(50),
    LeaveAsked(50, "leave"),
]


def life_in(state: LifecycleState, *, first: bool = False) -> Lifecycle:
    lifecycle = Lifecycle(0, isolated_after_s=ISOLATED_AFTER_S, first=first)
    for event in PATHS[state]:
        lifecycle.handle(event)
    assert lifecycle.snapshot.state is state
    return lifecycle


def states_of(effects: list[Effect]) -> list[LifecycleState]:
    return [effect.state for effect in effects if isinstance(effect, Entered)]


@pytest.mark.parametrize(("state", "event"), list(itertools.product(LifecycleState, EVENTS)))
def test_a_state_changes_only_as_the_table_says(state: LifecycleState, event: Event) -> None:
    lifecycle = life_in(state)
    before = lifecycle.snapshot
    effects = lifecycle.handle(event)
    if type(event) in TABLE[state]:
        assert lifecycle.snapshot.state is TABLE[state][type(event)]
        assert states_of(effects) == [lifecycle.snapshot.state]
        assert lifecycle.snapshot.since_s == event.now_s
    else:
        assert effects == []
        assert lifecycle.snapshot == before


def test_every_state_but_left_can_drain_or_leave_at_once() -> None:
    for state in set(LifecycleState) - {LifecycleState.LEFT, LifecycleState.DRAINING}:
        assert TABLE[state][DrainAsked] is LifecycleState.DRAINING
        assert TABLE[state][LeaveAsked] is LifecycleState.LEFT


def test_draining_hands_out_its_deadline_and_ends_in_left() -> None:
    lifecycle = life_in(LifecycleState.SERVING)
    assert lifecycle.handle(DrainAsked(10, "SIGTERM", 20)) == [
        Entered(LifecycleState.DRAINING, "SIGTERM"),
        Drain(20),
    ]
    effects = lifecycle.handle(Drained(12))
    assert states_of(effects) == [LifecycleState.LEFT]
    assert effects[-1] == Leave()


def test_a_node_without_peers_is_isolated_after_the_time_it_was_given() -> None:
    lifecycle = life_in(LifecycleState.SERVING)
    lifecycle.handle(PeersCounted(100, 3))
    assert lifecycle.handle(PeersCounted(110, 0)) == []  # the wait begins when the last peer goes
    assert lifecycle.handle(PeersCounted(110 + ISOLATED_AFTER_S - 1, 0)) == []
    effects = lifecycle.handle(PeersCounted(110 + ISOLATED_AFTER_S, 0))
    assert states_of(effects) == [LifecycleState.ISOLATED]
    assert Redial() in effects
    assert lifecycle.handle(PeersCounted(200, 0)) == []  # said once
    assert lifecycle.snapshot.reason == f"no peer for at least {ISOLATED_AFTER_S:.0f} s"


def test_a_node_that_is_told_all_the_time_that_it_may_train_still_notices_that_it_is_alone() -> (
    None
):
    lifecycle = life_in(LifecycleState.JOINING)
    for now_s in range(2, 60):
        lifecycle.handle(Resumed(now_s, "the pause is over"))
        lifecycle.handle(PeersCounted(now_s, 0))
    assert lifecycle.snapshot.state is LifecycleState.ISOLATED
    assert lifecycle.alone_since_s == 1


def test_an_isolated_node_that_was_in_step_serves_as_soon_as_it_has_joined_again() -> None:
    lifecycle = life_in(LifecycleState.SERVING)
    lifecycle.handle(PeersCounted(10, 1))
    lifecycle.handle(PeersCounted(11, 0))
    lifecycle.handle(PeersCounted(11 + ISOLATED_AFTER_S, 0))
    effects = lifecycle.handle(Joined(60, "a peer answered"))
    assert states_of(effects) == [LifecycleState.SYNCING, LifecycleState.SERVING]


def test_a_node_that_fell_behind_while_isolated_syncs_before_it_serves() -> None:
    lifecycle = life_in(LifecycleState.SERVING)
    lifecycle.handle(PeersCounted(10, 1))
    lifecycle.handle(PeersCounted(11, 0))
    lifecycle.handle(PeersCounted(11 + ISOLATED_AFTER_S, 0))
    lifecycle.handle(FellBehind(55, "stage 1: steps missed"))
    assert states_of(lifecycle.handle(Joined(60, "a peer answered"))) == [LifecycleState.SYNCING]
    assert states_of(lifecycle.handle(Synced(61, "step 9"))) == [LifecycleState.SERVING]


def test_state_held_before_joining_counts_after_it() -> None:
    lifecycle = life_in(LifecycleState.JOINING)
    assert lifecycle.handle(Synced(5, "from disk")) == []
    assert states_of(lifecycle.handle(Joined(6, "a peer answered")))[-1] is LifecycleState.SERVING


def test_the_first_node_of_a_swarm_waits_for_peers_without_calling_it_isolation() -> None:
    lifecycle = Lifecycle(0, isolated_after_s=ISOLATED_AFTER_S, first=True)
    lifecycle.handle(Started(1))
    lifecycle.handle(Joined(1, "first node of a new swarm"))
    assert lifecycle.handle(PeersCounted(1e6, 0)) == []
    lifecycle.handle(PeersCounted(1e6 + 1, 1))
    lifecycle.handle(PeersCounted(1e6 + 2, 0))
    effects = lifecycle.handle(PeersCounted(1e6 + 2 + ISOLATED_AFTER_S, 0))
    assert states_of(effects) == [LifecycleState.ISOLATED]


def test_a_draining_node_is_never_isolated() -> None:
    lifecycle = life_in(LifecycleState.DRAINING)
    assert lifecycle.handle(PeersCounted(1000, 0)) == []


def test_time_that_runs_backwards_is_our_own_bug() -> None:
    lifecycle = life_in(LifecycleState.SERVING)
    with pytest.raises(LocalProtocolError):
        lifecycle.handle(Synced(2, "earlier than the state's own beginning"))


@given(st.lists(st.tuples(st.floats(0, 20), st.integers(0, 9)), max_size=60))
def test_whatever_happens_a_node_that_has_left_stays_left(steps: list[tuple[float, int]]) -> None:
    """Any order of events: nothing raises, and LEFT is final and announced once."""
    lifecycle = Lifecycle(0, isolated_after_s=ISOLATED_AFTER_S)
    now_s, left = 0.0, 0
    for pause_s, choice in steps:
        now_s += pause_s
        event: Event
        if choice < 2:
            event = PeersCounted(now_s, choice)
        else:
            kind = type(EVENTS[choice % len(EVENTS)])
            event = _event(kind, now_s)
        left += states_of(lifecycle.handle(event)).count(LifecycleState.LEFT)
    assert left == (lifecycle.snapshot.state is LifecycleState.LEFT)


def _event(kind: type[Event], now_s: float) -> Event:
    if kind is DrainAsked:
        return DrainAsked(now_s, "drain", 20)
    if kind in (Started, Drained):
        return kind(now_s)
    return kind(now_s, "because")  # type: ignore[call-arg, arg-type]


def test_a_node_that_joined_while_it_was_paused_goes_on_to_sync_when_it_resumes() -> None:
    lifecycle = life_in(LifecycleState.PAUSED)
    assert lifecycle.handle(Joined(3, "a peer answered")) == []
    assert states_of(lifecycle.handle(Resumed(9, "the owner"))) == [
        LifecycleState.JOINING,
        LifecycleState.SYNCING,
    ]
    assert lifecycle.snapshot.reason == "the owner"


def test_a_paused_node_is_never_isolated_but_still_redials() -> None:
    lifecycle = life_in(LifecycleState.PAUSED)
    counts = (PeersCounted(now_s, 0) for now_s in range(2, 100))
    assert [effect for count in counts for effect in lifecycle.handle(count)] == 3 * [Redial()]
    lifecycle.handle(Resumed(1000, "the owner"))
    assert lifecycle.handle(PeersCounted(1001, 0)) == []


def test_a_node_whose_members_have_left_is_not_isolated_but_still_redials() -> None:
    lifecycle = Lifecycle(0, isolated_after_s=ISOLATED_AFTER_S)
    for event in (Started(0), Joined(0, "a peer answered"), PeersCounted(0, 1)):
        lifecycle.handle(event)
    counts = (PeersCounted(now_s, 0, others_left=True) for now_s in range(100))
    assert [effect for count in counts for effect in lifecycle.handle(count)] == 3 * [Redial()]
