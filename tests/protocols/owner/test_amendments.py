from dataclasses import replace

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.machine.host.identity import verify_signature as verify
from murmura.protocols.core import Received, Send
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.owner.amendments.amendment import CONTINUE, Access, Phase, Recut
from murmura.protocols.owner.amendments.chain import _CONTEXT, Chain, Links, Signed
from murmura.protocols.owner.amendments.follower import Follower, Message
from murmura.protocols.run import run_from_plain
from testkit.protocols.chains import EMPTY, OWNER, PLAIN, RUN, STRANGER, amended, link, phase


def signed_plain(plain):
    body = msgpack.packb(plain)
    return Signed(body, OWNER.sign(_CONTEXT + body))


def test_a_phase_changes_the_settings_and_keeps_the_run_id():
    chain = amended(EMPTY, phase=phase())
    run = chain.run
    assert (run.training.steps, run.optimizer.lr, run.first_step) == (500, 0.001, 100)
    assert run.optimizer.lr_min == pytest.approx(RUN.optimizer.lr_min / 3)
    assert run.run_id == RUN.run_id != run.phase_id
    assert amended(chain, access=Access(banned=(STRANGER.peer_id,))).run == run


def test_a_recut_changes_only_a_pipeline_and_must_cover_its_layers():
    chain = Chain(run_from_plain(PLAIN | {"mode": "pipeline"}))
    cut = Recut(layers=(2, 1), hosts=((OWNER.peer_id,), (STRANGER.peer_id,)))
    run = amended(chain, phase=phase(cut=cut)).run
    assert (run.table.stages, run.table.layers, run.recut_hosts) == (2, (2, 1), cut.hosts)
    with pytest.raises(RemoteProtocolError, match="add up to"):
        amended(chain, phase=phase(cut=replace(cut, layers=(2, 2))))
    with pytest.raises(RemoteProtocolError, match="does not suit"):
        amended(EMPTY, phase=phase(cut=cut))
    # Earlier releases refuse the key.
    assert "cut" not in msgpack.unpackb(link(chain, phase=phase()).body)["phase"]


def test_only_a_marked_phase_continues_from_the_last_restart():
    first = amended(EMPTY, phase=phase(), summary=CONTINUE + "steps")
    assert (first.run.continues, first.run.origin) == (True, RUN.origin)
    assert first.entries[0].report() == {"number": 1, "step": None, "summary": "steps"}
    assert first.shared_until(EMPTY) == 500
    restarted = amended(first, phase=phase(step=50), summary="steps 400 -> 500")
    assert (restarted.run.continues, restarted.entries[1].report()["step"]) == (False, 50)
    last = amended(restarted, phase=phase(), summary=CONTINUE)
    assert last.run.continues
    assert last.origin == restarted.origin != first.origin
    assert last.shared_until(EMPTY) == 50


def test_gossip_peers_keep_talking_across_an_amendment_and_cannot_be_rewound():
    chain = Chain(run_from_plain(PLAIN | {"mode": "gossip"}))
    assert amended(chain, phase=phase(step=None, weights="")).run.phase_id == chain.original.run_id
    with pytest.raises(RemoteProtocolError, match="does not suit"):
        amended(chain, phase=phase())


def test_after_a_handover_only_the_new_owner_extends_the_chain():
    chain = amended(EMPTY, owner=STRANGER.peer_id)
    assert amended(chain, STRANGER).rank > chain.rank
    with pytest.raises(RemoteProtocolError, match="not signed"):
        amended(chain, OWNER)


def test_replays_gaps_and_other_runs_are_refused():
    first, second = amended(amended(EMPTY)).links.links
    for links in ((first, first), (second,), (second, first), (link(Chain(replace(RUN, seed=1))),)):
        with pytest.raises(RemoteProtocolError, match="another run or position"):
            EMPTY.verified_untrusted(Links(links), verify)


@pytest.mark.parametrize(
    "change",
    [
        {"data": PLAIN["data"] | {"pattern": "/home/member/diary"}},
        {"data": PLAIN["data"] | {"kind": "text"}},
        {"data": PLAIN["data"] | {"sha256": "../" * 21 + "x"}},
        {"weights": "../" * 21 + "x"},
        {"model": {"layers": 1000}},
        {"steps": 100},
    ],
)
def test_even_the_owner_cannot_name_a_path_or_an_impossible_run(change):
    plain = msgpack.unpackb(link(EMPTY, phase=phase()).body)
    plain["phase"] |= change
    with pytest.raises(RemoteProtocolError, match="is invalid"):
        EMPTY.extended(signed_plain(plain), verify)


@given(
    st.sampled_from(Phase.__slots__),
    st.none() | st.integers(-1, 2**63) | st.floats() | st.text() | st.binary(),
)
def test_any_signed_value_gives_a_run_or_a_refusal(key, value):
    plain = msgpack.unpackb(link(EMPTY, phase=phase()).body)
    plain["phase"][key] = value
    try:
        run = EMPTY.extended(signed_plain(plain), verify).run
    except RemoteProtocolError:
        return
    assert run.first_step < run.training.steps


def test_a_refused_peer_learns_nothing_but_can_show_its_admission():
    guest = STRANGER.peer_id
    closed = amended(EMPTY, access=Access(allowlist=(OWNER.peer_id,)))
    opened = amended(closed, access=Access(allowlist=(OWNER.peer_id, guest)))
    stale = Follower(closed, closed, verify, closed.access.refuses)
    refusal = Message(refused=True)
    assert stale.handle(Received(0, guest, Message(rank=EMPTY.rank))) == [Send(guest, refusal)]
    assert stale.handle(Received(0, guest, refusal)) == []

    admitted = Follower(opened, opened, verify, opened.access.refuses)
    (answer,) = admitted.handle(Received(0, OWNER.peer_id, refusal))
    assert admitted.is_excluded
    stale.handle(Received(0, guest, answer.message))
    assert stale.chain.rank == opened.rank
