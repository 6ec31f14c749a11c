"""Messages of the `start` service, which lists a peer's files of the run's starting checkpoint.

The request is empty. The files themselves are served by `state` as `start/<part>`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.models.state_calls import PartName
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.wire.untrusted import decoder_of
from murmura.swarm.runtime.state.checkpoint import HexDigest
from murmura.swarm.runtime.state.manifest import TENSORS_MAX, NamedSpec

START_SERVICE: Final = "start"
FILES_MAX: Final = 3000
"""The most that fit in one response. Checkpoints with more experts cannot be fetched."""


@dataclass(frozen=True, slots=True)
class StartFile:
    """One file of the checkpoint, as described by its manifest."""

    part: PartName
    epoch: Natural
    sha256: HexDigest
    written_unix_s: Annotated[float, Range(0.0)]
    tensors: Annotated[tuple[NamedSpec, ...], Size(0, TENSORS_MAX)]


@dataclass(frozen=True, slots=True)
class StartReply:
    """The checkpoint's files that the peer has."""

    files: Annotated[tuple[StartFile, ...], Size(0, FILES_MAX)]


start_reply_untrusted = decoder_of(StartReply)
