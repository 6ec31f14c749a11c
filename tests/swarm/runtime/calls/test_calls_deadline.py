"""A call with `rate_min` lasts as long as its bytes move."""

import pytest
import trio
import trio.testing

from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import Answer, Caller, CallTimeoutError, Service
from murmura.swarm.runtime.state.chunks import as_bytes_tensor
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner

MIB = 1 << 20


@pytest.mark.parametrize(
    ("bytes_per_s", "answer_s", "succeeds"),
    [(1.1 * MIB, 0, True), (0.2 * MIB, 0, False), (1000 * MIB, 10, False)],
    ids=["slow", "trickling", "stalled after a fast start"],
)
def test_the_deadline_follows_the_bytes(bytes_per_s, answer_s, succeeds):
    server, client = SeededSigner(1).peer_id, SeededSigner(2).peer_id

    async def echo(incoming):
        await trio.sleep(answer_s)
        return Answer(None, incoming.tensors)

    async def main():
        async with MemoryNetwork.open() as network:
            await Service(network.join(server), "echo", answer=echo, accept=lambda *_: None).start()
            caller = Caller(network.join(client), hello=Hello())
            network.link(server, client).bytes_per_s = bytes_per_s
            body = [as_bytes_tensor(bytes(16 * MIB))]
            call = caller.call(server, "echo", None, body, deadline_s=3, rate_min=MIB)
            if succeeds:
                await call
                assert trio.current_time() > 25
            else:
                with pytest.raises(CallTimeoutError):
                    await call
                assert trio.current_time() < 6

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
