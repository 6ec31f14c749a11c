"""Compressed pushes, over links that lose messages and whose ends restart."""

from dataclasses import replace

import pytest
import torch
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.gossip.messages import (
    Difference,
    Push,
    PushAnswer,
    ReferenceHeld,
    ReferenceWanted,
    decode_message_untrusted,
    encode_message,
)
from murmura.swarm.gossip import differences
from murmura.swarm.gossip.differences import DifferenceCodec, Link, Reference
from murmura.swarm.gossip.forecast import forecast
from murmura.swarm.gossip.peer import GOSSIP_SERVICE
from murmura.swarm.runtime.calls import Answer, CallError, Refusal, Service
from murmura.swarm.runtime.tensors.wire import to_wire
from testkit.node.forecast.runs import run_of
from tests.swarm.gossip import gossip_peers

PUSH = Push(epoch=1, sequence=1, part=0, layout=bytes(32), trained=0, averages=0)
ELEMENTS = 1001
STEP = 0.01
NAMES = st.sampled_from(["int8", "e3m0"])
EVENTS = ["arrives", "is lost", "sender restarts", "receiver restarts", "new epoch"]


@settings(max_examples=30, derandomize=True, deadline=None)
@given(NAMES, st.lists(st.sampled_from(EVENTS), max_size=12))
def test_errors_never_accumulate_and_only_a_restart_costs_a_whole_model(name, events):
    torch.manual_seed(0)
    codec = DifferenceCodec(name)
    link = Link(codec)
    held = Reference()
    push = PUSH
    model = torch.randn(ELEMENTS)
    for index, event in enumerate(["arrives", *events, *["arrives"] * 10]):
        model += STEP * torch.randn(ELEMENTS)
        link = Link(codec) if event == "sender restarts" else link
        held = Reference() if event == "receiver restarts" else held
        push = replace(push, epoch=push.epoch + (event == "new epoch"))
        message, body = link.encode(push, model, held.name)
        is_whole = not index or event not in ("arrives", "is lost")
        assert message.base == (b"" if is_whole else held.name)
        if event != "is lost":
            base = None if is_whole else held.vector
            held = Reference(message.name, codec.decode_untrusted([to_wire(body)], base, ELEMENTS))
    assert (held.vector - model).std() < 0.25 * STEP
    assert len(body) < {"int8": 1.01, "e3m0": 0.51}[name] * ELEMENTS


@pytest.mark.parametrize("name", ["int8", "e3m0"])
def test_blocks_files_and_an_unusable_disk_give_the_same_model(name, tmp_path, monkeypatch):
    model, base = torch.randn(2, 2500)

    def received(folder):
        codec = DifferenceCodec(name, folder)
        return codec.decode(codec.encode(model, base), base, len(model))

    expected = received(None)
    monkeypatch.setattr(differences, "_BLOCK", 1024)
    (tmp_path / "file").touch()
    assert torch.equal(received(tmp_path), expected)
    assert torch.equal(received(tmp_path / "file"), expected)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(NAMES, st.booleans(), st.lists(st.binary(min_size=3, max_size=7), max_size=2))
def test_any_body_decodes_or_blames_the_sender(name, has_base, bodies):
    tensors = [to_wire(torch.tensor(list(body), dtype=torch.uint8)) for body in bodies]
    base = torch.ones(3) if has_base else None
    try:
        assert DifferenceCodec(name).decode_untrusted(tensors, base, 3).shape == (3,)
    except RemoteProtocolError:
        return


@pytest.mark.parametrize(("width", "added"), [(64, 80), (2048, 4)])
def test_the_forecast_counts_references_unless_they_are_in_files(width, added):
    (exact,) = forecast(run_of("gossip", width))
    (compressed,) = forecast(run_of("gossip", width, codec="e3m0"))
    assert compressed.memory_bytes - exact.memory_bytes == added * exact.parameters


@pytest.fixture
def codec(monkeypatch):
    run = gossip_peers.RUN
    monkeypatch.setattr(gossip_peers, "RUN", replace(run, table=replace(run.table, codec="e3m0")))
    return DifferenceCodec("e3m0")


async def announce(scene):
    wanted = encode_message(ReferenceWanted(scene.push()))
    answer = await scene.caller.call(scene.own, GOSSIP_SERVICE, wanted, deadline_s=10.0)
    return decode_message_untrusted(answer.message)


def test_a_peer_keeps_only_the_last_sound_reference_of_a_neighbour(tmp_path, codec):
    async def script(scene):
        assert await announce(scene) == PushAnswer("unknown")
        scene.peer.contacts_found((scene.caller._host.peer_id,))
        link = Link(codec)
        for _ in range(2):
            message, body = link.encode(scene.push(), scene.model(), (await announce(scene)).name)
            assert await scene.verdict(message, body) == "taken"
        with pytest.raises(CallError, match="no longer holds"):
            await scene.verdict(message, body)
        assert not scene.faults
        broken = codec.encode(scene.model() * torch.nan, None)
        assert await scene.verdict(Difference(scene.push(), b"", bytes(8)), broken) == "non-finite"
        assert await announce(scene) == ReferenceHeld(message.name)

    gossip_peers.play(tmp_path, script, known=False)


def test_a_peer_continues_with_differences_after_a_lost_answer(tmp_path, codec):
    received = []

    async def take(incoming):
        message = decode_message_untrusted(incoming.message)
        if isinstance(message, ReferenceWanted):
            return Answer(encode_message(ReferenceHeld(received[-1].name if received else b"")))
        received.append(message)
        if len(received) == 2:
            raise Refusal("busy", "in place of the answer", 0.1)
        return Answer(encode_message(PushAnswer("taken")))

    async def script(scene):
        host = scene.caller._host
        await Service(host, GOSSIP_SERVICE, answer=take, accept=lambda *_: None).start()
        scene.peer.contacts_found((host.peer_id,))
        while len(received) < 4:  # noqa: ASYNC110 - in virtual time
            await trio.sleep(0.05)

    gossip_peers.play(tmp_path, script, known=False)
    assert [each.base for each in received] == [b"", *(each.name for each in received[:-1])]
