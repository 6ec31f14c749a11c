"""The call by which a client generates text on the stages of a pipeline."""

from __future__ import annotations

from typing import Final

from murmura.protocols.formats import NIL, Format
from murmura.protocols.schema import encode_for_peers
from murmura.protocols.staged_inference.calls import GENERATE_SERVICE, call_untrusted
from murmura.swarm.calls.rpc import Rpc

GENERATE: Final = Rpc(GENERATE_SERVICE, Format(call_untrusted, encode_for_peers), NIL)
"""Its limits and timeouts grow with the model."""
