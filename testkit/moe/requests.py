"""Requests to an expert server."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from murmura.protocols.moe.messages import (
    EXPERT_SERVICE,
    Forward,
    Message,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.runtime.calls import Answer, CallError
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire
from testkit.moe.nodes import WIDTH, Node
from testkit.patience import PATIENCE_S

UID = ExpertUID("ffn", (0, 1))
FORWARD = Forward(str(UID), 1)


def rows(count: int = 4, seed: int = 1) -> Tensor:
    return torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(seed))


async def ask(
    asker: Node, host: Node, message: Message, *tensors: Tensor
) -> tuple[Message, Sequence[Tensor]]:
    answer: Answer = await asker.caller.call(
        host.me,
        EXPERT_SERVICE,
        encode_message(message),
        [to_wire(t) for t in tensors],
        deadline_s=PATIENCE_S,
    )
    return decode_message_untrusted(answer.message), [from_wire(wire) for wire in answer.tensors]


async def refused(asker: Node, host: Node, message: Message, *tensors: Tensor) -> str:
    with pytest.raises(CallError) as caught:
        await ask(asker, host, message, *tensors)
    return caught.value.code
