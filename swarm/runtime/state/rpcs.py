"""The calls that transfer a model's state between members."""

from __future__ import annotations

from typing import Final

from murmura.protocols.models.state_calls import STATE_SERVICE, StateCall, StateReply
from murmura.protocols.wire.formats import EMPTY, Format, plain
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.state.start_calls import START_SERVICE, start_reply_untrusted

STATE: Final = Rpc(STATE_SERVICE, plain(StateCall), plain(StateReply))
"""Its timeouts grow with the state."""
START: Final = Rpc(
    START_SERVICE, EMPTY, Format(start_reply_untrusted), timeout_s=10.0, decodes_in_thread=True
)
"""A reply may list thousands of files."""
