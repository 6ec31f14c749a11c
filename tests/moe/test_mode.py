"""The daemon's mode before it trains."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any, cast
from unittest import mock

import torch

from murmura.moe.huggingface.rows import RowCodec, Rows
from murmura.moe.mode import MoeMode
from murmura.node.machine.host.identity import verify_signature
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.calls import Guard
from murmura.swarm.runtime.calls.rates import UNLIMITED
from testkit.fakes.signer import SeededSigner
from testkit.moe.keepers import MODEL, SPEC, SPEC_OF_RUN


def new_mode() -> MoeMode:
    signer = SeededSigner(1)
    context = RunContext(
        run=SPEC_OF_RUN,
        signer=signer,
        verify=verify_signature,
        host=cast("Any", None),
        directory=cast("Any", None),
        guard=Guard(),
        rates=UNLIMITED,
        run_key=None,
        options=NodeOptions(),
        founding=cast("Any", None),
        folder=Path(),
        lifecycle=cast("Any", None),
        refuses_work=lambda: None,
        rng=random.Random(1),
        checkpoints=mock.Mock(),
        unix_s=lambda: 0.0,
    )
    return MoeMode(context)


def test_a_layer_call_during_a_restart_is_no_fault_of_its_sender() -> None:
    rows = Rows(torch.tensor([[0, 1]]), *torch.ones(3, 1, 2))
    assert new_mode().limits.tensors_max >= len(RowCodec(SPEC, width=2).encode_rows(rows))


def test_a_trunk_that_is_pushed_before_this_node_trains_is_no_fault_of_its_sender() -> None:
    limits = new_mode()._gossip_limits(SeededSigner(2).peer_id)
    trunk_bytes = 4 * MODEL.width * (256 + MODEL.context + 16 * MODEL.layers * MODEL.width)
    assert limits.body_bytes_max >= trunk_bytes
    assert limits.tensors_max == 1
