"""A declared call encodes, decodes, blames and times out in the same way for every service."""

from dataclasses import dataclass, replace

import pytest
import trio

from murmura.protocols.errors import LocalProtocolError, RemoteProtocolError
from murmura.protocols.wire.formats import EMPTY, Format, flag, plain
from murmura.protocols.wire.untrusted import Tagged
from murmura.swarm.runtime.calls import Answer, CallError, CallTimeoutError
from murmura.swarm.runtime.calls.endpoints import TINY
from murmura.swarm.runtime.calls.rpc import Rpc
from testkit.fakes.signer import SeededSigner
from testkit.swarm.calling import SERVICE, echo, run, tensor, two_nodes


@dataclass(frozen=True)
class Word:
    text: str


@dataclass(frozen=True)
class Length:
    letters: int


COUNT = Rpc(SERVICE, plain(Word), plain(Length), timeout_s=5.0, limits=TINY)


class Counter:
    def __init__(self, delay_s=0.0):
        self.delay_s = delay_s
        self.words = []

    @COUNT.handler
    async def answer(self, incoming, word):
        self.words.append(word)
        await trio.sleep(self.delay_s)
        length = Length(len(word.text))
        return COUNT.answer(length, incoming.tensors) if incoming.tensors else length


def play(answer, script):
    async def main():
        async with two_nodes() as pair:
            endpoint = COUNT.serve(answer)[SERVICE]
            await pair.serve(endpoint.answer, limits_for=endpoint.limits_for)
            await script(pair, pair.caller, pair.there.peer_id)

    run(main)


def test_both_ends_see_types_and_the_wire_carries_plain_maps():
    async def script(pair, caller, peer):
        assert await COUNT.ask(caller, peer, Word("four")) == Length(4)
        assert (await pair.call({"text": "four"})).message == {"letters": 4}

    play(Counter().answer, script)


def test_tensors_travel_in_both_directions():
    async def main():
        async with two_nodes() as pair:
            await pair.serve(Counter().answer)
            got = await COUNT.exchange(pair.caller, pair.there.peer_id, Word("a"), [tensor(b"xy")])
            assert (got.message, bytes(got.tensors[0].data)) == (Length(1), b"xy")

    run(main)


@pytest.mark.parametrize(
    "request_data", [{"text": 4}, None, {"text": "x" * 5000}], ids=["type", "nil", "long"]
)
def test_a_malformed_or_long_request_is_blamed_and_not_handled(request_data):
    async def script(pair, caller, peer):
        with pytest.raises(CallError, match="bad-request"):
            await pair.call(request_data)
        assert pair.guard.faults() == {pair.here.peer_id: 1}

    counter = Counter()
    play(counter.answer, script)
    assert not counter.words


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_malformed_reply_is_blamed_once(in_thread):
    async def script(pair, caller, peer):
        with pytest.raises(RemoteProtocolError, match="malformed Length"):
            await replace(COUNT, decodes_in_thread=in_thread).ask(caller, peer, Word("a"))
        assert caller.guard.faults() == {peer: 1}

    play(echo, script)


def test_the_declared_timeout_applies_unless_a_call_has_its_own():
    async def script(pair, caller, peer):
        with pytest.raises(CallTimeoutError, match="within 5 s"):
            await COUNT.ask(caller, peer, Word("a"))
        assert await COUNT.ask(caller, peer, Word("a"), timeout_s=7.0) == Length(1)
        with pytest.raises(LocalProtocolError, match="needs a timeout"):
            await replace(COUNT, timeout_s=None).ask(caller, peer, Word("a"))
        assert not caller.guard.faults()

    play(Counter(delay_s=6.0).answer, script)


def test_asking_all_omits_the_absent_and_blames_the_malformed():
    async def malformed(incoming):
        return Answer("four")

    async def script(pair, caller, peer):
        faulty, absent = SeededSigner(3).peer_id, SeededSigner(4).peer_id
        await replace(pair, there=pair.network.join(faulty)).serve(malformed)
        assert await COUNT.ask_all(caller, [absent, faulty, peer], Word("a")) == {peer: Length(1)}
        assert caller.guard.faults() == {faulty: 1}

    play(Counter().answer, script)


def test_a_reply_of_the_wrong_kind_violates_the_protocol():
    family = Tagged("message", {"word": Word, "length": Length})
    lengths = Format(family.decode_untrusted, family.encode).only(Length).or_none()
    for message in (Length(1), None):
        assert lengths.decode_untrusted(lengths.encode(message)) == message
    with pytest.raises(RemoteProtocolError, match="sent Word instead of Length"):
        lengths.decode_untrusted(family.encode(Word("a")))


def test_empty_requests_and_flags_tolerate_later_releases():
    assert EMPTY.decode_untrusted({"later": 1}) is None
    assert flag({"all": True}, {}).decode_untrusted({"later": 1}) is False
