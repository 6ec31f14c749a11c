"""The calls by which peers behind routers find and reach each other."""

from __future__ import annotations

from typing import Final

from murmura.protocols.network.punching import (
    INTRODUCE_SERVICE,
    PUNCH_SERVICE,
    introduce_reply_untrusted,
    introduce_request_untrusted,
    punch_reply_untrusted,
    punch_request_untrusted,
)
from murmura.protocols.network.reach import (
    REACH_SERVICE,
    reach_reply_untrusted,
    reach_request_untrusted,
)
from murmura.protocols.network.relay_access import ROOM_SERVICE, room_reply_untrusted
from murmura.protocols.wire.formats import EMPTY, Format
from murmura.swarm.runtime.calls.endpoints import TINY
from murmura.swarm.runtime.calls.rpc import Rpc

REACH: Final = Rpc(
    REACH_SERVICE,
    Format(reach_request_untrusted),
    Format(reach_reply_untrusted),
    timeout_s=10.0,
    limits=TINY,
)
INTRODUCE: Final = Rpc(
    INTRODUCE_SERVICE,
    Format(introduce_request_untrusted),
    Format(introduce_reply_untrusted),
    limits=TINY,
)
PUNCH: Final = Rpc(
    PUNCH_SERVICE, Format(punch_request_untrusted), Format(punch_reply_untrusted), limits=TINY
)
ROOM: Final = Rpc(ROOM_SERVICE, EMPTY, Format(room_reply_untrusted), timeout_s=10.0)
