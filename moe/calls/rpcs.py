"""The calls between the hosts and the trainers of a mixture."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.protocols.frames import Limits
from murmura.protocols.moe import messages
from murmura.protocols.moe.checks.accusations import ACCUSATIONS_SERVICE, Accuse
from murmura.protocols.moe.layer_calls import LAYER_LIMITS, LAYER_SERVICE, LayerCall, LayerReply
from murmura.protocols.moe.result import messages as result_messages
from murmura.protocols.schema import encode_for_peers
from murmura.protocols.wire.formats import EMPTY, Format, plain
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.state.rpcs import STATE

_MESSAGES: Final = Format(messages.decode_message_untrusted, messages.encode_message)
_RESULTS: Final = Format(result_messages.decode_message_untrusted, result_messages.encode_message)

EXPERT: Final[Rpc[messages.Message, messages.Output | messages.Stepped]] = Rpc(
    messages.EXPERT_SERVICE, _MESSAGES, _MESSAGES.only(messages.Output, messages.Stepped)
)
"""A pass through one expert. Its limits depend on the expert, and its timeouts are measured."""
AVERAGE: Final = replace(EXPERT.replying(_MESSAGES.only(messages.Averaged)), timeout_s=30.0)
PLACEMENT: Final = Rpc(
    messages.EXPERTS_SERVICE,
    _MESSAGES,
    _MESSAGES,
    limits=Limits(header_bytes_max=16 * 1024, body_bytes_max=0, tensors_max=0),
)
LAYER: Final = Rpc(
    LAYER_SERVICE,
    plain(LayerCall, encode_for_peers),
    plain(LayerReply, encode_for_peers),
    rate_min=64 * 1024,
    limits=LAYER_LIMITS,
)
"""A pass through all experts that one host has of a layer."""
MEMBERS: Final = Rpc(result_messages.MEMBERS_SERVICE, _RESULTS, _RESULTS, timeout_s=10.0)
FINAL_PARTS: Final = replace(STATE, name=result_messages.FINAL_SERVICE)
ACCUSE: Final = Rpc(ACCUSATIONS_SERVICE, plain(Accuse), EMPTY, timeout_s=5.0)
