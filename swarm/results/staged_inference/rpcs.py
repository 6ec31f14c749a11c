"""The call by which a client generates text on the stages of a pipeline."""

from __future__ import annotations

from typing import Final

from murmura.protocols.schema import encode_for_peers
from murmura.protocols.staged_inference.calls import GENERATE_SERVICE, call_untrusted
from murmura.protocols.wire.formats import Format
from murmura.swarm.runtime.calls.rpc import Rpc

_IS_INTERACTIVE: Final[Format[bool]] = Format(
    lambda data: isinstance(data, dict) and data.get("interactive") is True,
    lambda is_set: {"interactive": is_set},
)
"""Clients of releases 0.11 and 0.12 send drafts only to a host that sets this."""

GENERATE: Final = Rpc(GENERATE_SERVICE, Format(call_untrusted, encode_for_peers), _IS_INTERACTIVE)
"""Its limits and timeouts grow with the model."""
