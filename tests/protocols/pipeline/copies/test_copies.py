"""What a member believes about copies, and how fast it sends them. `tests.sim.copies` has the rest."""

from __future__ import annotations

import math
import random
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.core import Received
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.copies.departure import STALLED_S, TURN_S
from murmura.protocols.pipeline.copies.events import (
    Capture,
    Captured,
    Download,
    Downloaded,
    HandoverWanted,
    Observed,
    Situation,
)
from murmura.protocols.pipeline.copies.messages import (
    Certificate,
    Inventory,
    decode_copy_message_untrusted,
    encode_copy_message,
)
from murmura.protocols.pipeline.copies.pacing import Pacer
from murmura.protocols.pipeline.settings import PipelineSpec
from murmura.protocols.pipeline.view import SPARE, Member
from murmura.protocols.schema import encode
from testkit.protocols.pipeline.copies import KEYS, LEADER, ME, OTHER, RECORD, copy_of
from testkit.protocols.pipeline.swarm import SETTINGS

LINK = 2.5e6
SITUATION = Situation(
    record=RECORD,
    leader=LEADER,
    built=1,
    synced=True,
    state=RECORD,
    state_bytes=100_000_000,
    link_bytes_per_s=LINK,
)


def member(*held):
    return Copies(ME, replace(SETTINGS, stages=3), SITUATION, held, random.Random(0))


def only(kind, effects):
    return [effect for effect in effects if isinstance(effect, kind)]


def test_only_the_host_of_a_stage_can_certify_its_copy():
    def signed(key, **changes):
        plain = Certificate(copy=copy_of(2), record=RECORD, author=key.peer_id, made_unix_s=1.0)
        plain = replace(plain, **changes)
        return replace(plain, signature=key.sign(plain.statement(b"run")))

    def problem(certificate, origin=b"run"):
        return certificate.problem(origin, verify_signature)

    honest = signed(KEYS[2])
    assert problem(honest) is None
    assert "signature" in problem(honest, b"another run")
    assert "signature" in problem(replace(honest, copy=replace(honest.copy, root=bytes(32))))
    assert "did not host" in problem(signed(KEYS[1]))
    invented = replace(RECORD, members=(Member(ME, 1, 2, 0),))
    assert "record" in problem(signed(KEYS[1], record=invented))


@pytest.mark.parametrize(("sender", "believed"), [(LEADER, True), (OTHER, False)])
def test_only_the_leader_can_vouch_for_an_unknown_step(sender, believed):
    copies = tuple(copy_of(stage, replace(RECORD, step=5)) for stage in range(3))
    effects = member().handle(Received(0.0, sender, Inventory(copies=copies)))
    assert bool(only(Download, effects)) == believed


@pytest.mark.parametrize(("step_s", "ahead"), [(0.0, 1), (0.25, 4), (1e-9, 100), (5e-324, 100)])
def test_no_claimed_speed_postpones_the_next_round_for_long(step_s, ahead):
    situation = replace(SITUATION, leader=ME, step_s=step_s)
    core = Copies(ME, replace(SETTINGS, stages=3, steps=10_000), situation, (), random.Random(0))
    told = core.handle(Observed(0.0, situation))
    assert {send.message.next_step for send in told} == {RECORD.step + ahead}


@pytest.mark.parametrize("lacked", [None, "exact", "best"])
def test_a_spare_downloads_the_final_copies_after_the_hosts(lacked):
    members = tuple(replace(m, stage=SPARE) if m.peer == ME else m for m in RECORD.members)
    record = replace(RECORD, members=members)
    situation = replace(SITUATION, record=record, built=None, synced=False, state=None)
    core = Copies(
        ME, replace(SETTINGS, stages=3, steps=record.step), situation, (), random.Random(0)
    )
    copies = [replace(copy_of(s), form=form) for s in range(3) for form in ("best", "exact")]
    leaders = tuple(copy for copy in copies if (copy.stage, copy.form) != (2, lacked))
    effects = core.handle(Received(0.0, LEADER, Inventory(busy=True)))
    effects += core.handle(Received(0.0, OTHER, Inventory(copies=tuple(copies))))
    effects += core.handle(Received(0.0, LEADER, Inventory(copies=leaders, busy=True)))
    assert bool(only(Download, effects)) == (lacked is None)
    assert not core.yields_to_hosts(0.0, OTHER)


def test_spares_download_a_round_one_after_another():
    members = tuple(m if m.peer == LEADER else replace(m, stage=SPARE) for m in RECORD.members)
    record = replace(RECORD, members=members)
    situation = replace(SITUATION, record=record, built=None, synced=False, state=None)
    complete = Inventory(copies=(copy_of(0),), built=0, synced=True)

    def begins(me, other, others_inventory):
        core = Copies(me, replace(SETTINGS, stages=1), situation, (), random.Random(0))
        core.handle(Received(0.0, other, others_inventory))
        return bool(only(Download, core.handle(Received(0.0, LEADER, complete))))

    pairs = (ME, OTHER), (OTHER, ME)
    assert sorted(begins(*pair, Inventory()) for pair in pairs) == [False, True]
    assert all(begins(*pair, complete) for pair in pairs)
    assert not any(begins(*pair, replace(complete, busy=True)) for pair in pairs)


def test_a_failed_download_is_repeated_from_another_holder():
    core = member(copy_of(0), copy_of(1))
    offer = Inventory(copies=(copy_of(2),))
    (first,) = only(Download, core.handle(Received(0.0, OTHER, offer)))
    assert not only(Download, core.handle(Received(0.0, LEADER, offer)))
    again = only(Download, core.handle(Downloaded(1.0, first, ok=False)))
    assert again == [Download(LEADER, copy_of(2))]


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_source_that_has_replaced_a_copy_is_asked_for_the_next_at_once(is_deleted):
    older = tuple(copy_of(stage, replace(RECORD, step=RECORD.step - 1)) for stage in range(3))
    newer = tuple(map(copy_of, range(3)))
    core = member(copy_of(1))
    (first,) = only(Download, core.handle(Received(0.0, LEADER, Inventory(copies=older))))
    core.handle(Received(1.0, LEADER, Inventory(copies=newer if is_deleted else older + newer)))
    again = only(Download, core.handle(Downloaded(1.0, first, ok=False)))
    assert [download.copy.round for download in again] == [newer[0].round] * is_deleted


@pytest.mark.parametrize(("seconds", "compact"), [(10.0, True), (math.inf, False)])
def test_a_handover_is_exact_if_there_is_time_and_outlasts_a_full_disk(seconds, compact):
    core = member()
    expected = [Capture(record=RECORD, compact=compact, best=True)]
    assert only(Capture, core.handle(HandoverWanted(0.0, seconds))) == expected
    assert not only(Capture, core.handle(Captured(1.0, ())))
    assert only(Capture, core.handle(Observed(9.0, SITUATION))) == expected


def test_leaving_for_good_waits_until_another_member_has_the_pretrained_weights():
    core = member()
    core.handle(HandoverWanted(0.0, math.inf))
    core.handle(Captured(0.0, (copy_of(1),)))
    for weights in ((2,), (1, 2)):
        core.handle(Received(1.0, OTHER, Inventory(copies=(copy_of(1),), weights=weights)))
        assert core.is_handed_over == (1 in weights)


@pytest.mark.parametrize(
    ("limit", "link", "round_trip_s", "share_min"),
    [(LINK, LINK, 0.05, 0.09), (None, LINK, 0.05, 0.08), (None, LINK / 10, 0.3, 0.07)],
)
def test_copies_take_a_tenth_of_the_link_in_short_pieces(limit, link, round_trip_s, share_min):
    """Two readers, on a link that is busy with activations 65 % of the time."""
    rng = random.Random(0)
    pacer = Pacer(limit)
    asks_s = {LEADER: 0.0, OTHER: 0.0}
    sizes = []
    while (now_s := min(asks_s.values())) < 900:
        reader = min(asks_s, key=asks_s.get)
        send_s, size = pacer.next_piece(now_s, reader, 10**9, paced=True)
        pacer.sent(send_s, reader, size, last=False)
        queued_s = rng.uniform(0, 0.1) * (rng.random() < 0.65)
        asks_s[reader] = send_s + queued_s + size / link + round_trip_s
        sizes.append(size)
    assert share_min < pacer.sent_bytes / now_s / link <= 0.1
    assert max(sizes[2:]) / link < 2 * max(0.1, round_trip_s)


PLAIN = st.none() | st.booleans() | st.integers(-1, 2**40) | st.floats() | st.binary(max_size=2)
COPIES = st.builds(lambda stage: encode(copy_of(stage)), st.integers(0, 4))
VALUES = PLAIN | COPIES | st.lists(PLAIN | COPIES, max_size=3)


@settings(max_examples=60)
@given(st.sampled_from(sorted(encode(Inventory()))), VALUES)
def test_any_inventory_is_refused_or_handled(key, value):
    message = encode_copy_message(Inventory(copies=(copy_of(0),)))
    message["body"][key] = value
    with suppress(RemoteProtocolError):
        effects = member().handle(Received(0.0, LEADER, decode_copy_message_untrusted(message)))
        assert all(download.copy.stage < 3 for download in only(Download, effects))


def test_delayed_requests_do_not_lower_the_rate_of_copies():
    pacer, now_s, reader = Pacer(2.5e6), 0.0, PeerID(b"reader")
    for delay_s in [3.0, 0.1, 0.1, 0.1, 0.1] * 100:
        now_s, size = pacer.next_piece(now_s + delay_s, reader, 1 << 30, paced=True)
        pacer.sent(now_s, reader, size, last=False)
    assert 0.094 < pacer.sent_bytes / now_s / 2.5e6 < 0.096


@pytest.mark.parametrize(
    ("mbit_s", "limit", "rate"), [(0, None, None), (0, 1e6, 1e6), (20, None, 2.5e6), (20, 1e6, 1e6)]
)
def test_the_lower_known_speed_paces_copies(mbit_s, limit, rate):
    assert PipelineSpec(upload_mbit_s=mbit_s).link_bytes_per_s(limit) == rate


DEPARTING = replace(SITUATION, weights=(0, 1, 2), departing=True)


def test_a_leaver_passes_on_the_weights_of_stages_that_it_does_not_host():
    core = member()
    core.handle(Observed(0.0, DEPARTING))
    core.handle(Received(0.0, OTHER, Inventory(weights=(2,), leaving=True)))
    for weights, remaining in (((0, 1), [2]), ((0, 1, 2), [])):
        core.handle(Received(1.0, LEADER, Inventory(weights=weights)))
        assert core.departure.weights == remaining


def test_a_leaver_passes_on_the_last_copy_of_an_absent_hosts_stage():
    core = member(copy_of(2))
    core.handle(Observed(0.0, replace(DEPARTING, silent=frozenset({OTHER}))))
    assert core.departure.copies == [copy_of(2)]
    core.handle(Received(1.0, LEADER, Inventory(copies=(copy_of(2),))))
    assert core.departure.copies == []


@pytest.mark.parametrize("busy", [False, True])
def test_a_departure_stalls_only_while_no_member_downloads(busy):
    core = member()
    core.handle(Observed(0.0, DEPARTING))
    for now_s in range(int(STALLED_S) + 1):
        core.handle(Received(now_s, LEADER, Inventory(busy=busy)))
    assert core.departure.is_stalled != busy


def test_members_take_turns_at_the_weights_of_a_leaver():
    first, second = sorted((LEADER, ME))
    core = Copies(second, replace(SETTINGS, stages=3), SITUATION, (), random.Random(0))
    leaver = Inventory(weights=(1, 2, 900), leaving=True, for_good=True)
    for now_s, stages in ((0.0, []), (TURN_S, [1, 2])):
        core.handle(Received(now_s, first, Inventory()))
        core.handle(Received(now_s, OTHER, leaver))
        assert core.weights_to_fetch == stages
