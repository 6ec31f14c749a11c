"""A plug-in may supply its codec on the instance."""

from unittest.mock import AsyncMock, MagicMock

import trio

from murmura.protocols.core import Send
from murmura.swarm.runtime.calls import Answer
from murmura.swarm.whole_model.peer import WholeModelPeer


def test_a_codec_may_be_a_method_or_an_attribute():
    class Peer(WholeModelPeer):
        SERVICE = "plug-in"

        def encode(self, message):
            return [message]

    caller = MagicMock(call=AsyncMock(return_value=Answer("7")))
    peer = Peer(MagicMock(), MagicMock(caller=caller), MagicMock(), run_batch=None)
    peer.decode_untrusted = int
    peer._perform_common(Send("other", 1))
    caller.cast_nowait.assert_called_once_with("other", "plug-in", [1])
    assert trio.run(lambda: peer._ask("other", 2, int, deadline_s=1.0)) == 7
