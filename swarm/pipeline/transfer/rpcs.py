"""The calls between a pipeline's members that several of its parts use."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.protocols.pipeline.calls import (
    PUSH_SERVICE,
    STAGE_SERVICE,
    ClaimReply,
    SettleReply,
    WorkReply,
    stage_call_untrusted,
)
from murmura.protocols.pipeline.copies.messages import (
    COPIES_SERVICE,
    Certificate,
    decode_copy_message_untrusted,
    encode_copy_message,
)
from murmura.protocols.pipeline.messages import (
    LEDGER_SERVICE,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.pipeline.progress import (
    PROGRESS_SERVICE,
    RATE_MIN,
    RECEIVING,
    progress_call_untrusted,
)
from murmura.protocols.pipeline.recovery.restart_messages import (
    decode_restart_untrusted,
    encode_restart,
)
from murmura.protocols.schema import encode_for_peers
from murmura.protocols.wire.formats import NIL, Format, flag, plain
from murmura.swarm.runtime.calls.rpc import Rpc

RESTART_SERVICE: Final = "restart"

LEDGER: Final = Rpc(LEDGER_SERVICE, Format(decode_message_untrusted, encode_message).or_none(), NIL)
"""One-way messages. A call with nil tests whether the peer is alive."""
RESTART: Final = Rpc(RESTART_SERVICE, Format(decode_restart_untrusted, encode_restart), NIL)

STAGE: Final = Rpc(STAGE_SERVICE, Format(stage_call_untrusted, encode_for_peers), NIL)
WORK: Final = STAGE.replying(plain(WorkReply, encode_for_peers))
SETTLE: Final = STAGE.replying(plain(SettleReply))
CLAIM: Final = STAGE.replying(plain(ClaimReply))
FETCH: Final = replace(STAGE, rate_min=RATE_MIN)
PUSH: Final = replace(FETCH, name=PUSH_SERVICE)

PROGRESS: Final = Rpc(PROGRESS_SERVICE, Format(progress_call_untrusted), flag(RECEIVING, None))
"""The reply to a query says whether the call's tensors are still arriving."""

COPIES: Final = Rpc(
    COPIES_SERVICE, Format(decode_copy_message_untrusted, encode_copy_message), NIL, timeout_s=60.0
)
CERTIFICATE: Final = COPIES.replying(plain(Certificate))
