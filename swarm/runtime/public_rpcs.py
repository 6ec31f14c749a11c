"""The calls that every node answers, whatever its mode. Specified in protocols/README.md."""

from __future__ import annotations

from typing import Final

from murmura.protocols.run.public import (
    CONTRIBUTIONS_REQUEST,
    RUN_SERVICE,
    STATUS_SERVICE,
    RunRequest,
    public_status_untrusted,
    run_reply_untrusted,
)
from murmura.protocols.wire.formats import Format, flag, plain
from murmura.swarm.runtime.calls.endpoints import TINY
from murmura.swarm.runtime.calls.rpc import Rpc

BRIEF: Final = False
DETAILED: Final = True
"""The two requests of `STATUS`. A detailed status includes the contributions."""

STATUS: Final = Rpc(
    STATUS_SERVICE,
    flag(CONTRIBUTIONS_REQUEST, {}),
    Format(public_status_untrusted),
    timeout_s=5.0,
    limits=TINY,
)
RUN: Final = Rpc(
    RUN_SERVICE, plain(RunRequest), Format(run_reply_untrusted), timeout_s=10.0, limits=TINY
)
