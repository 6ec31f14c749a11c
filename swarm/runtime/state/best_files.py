"""The files that record validation losses and the best model. Does not load torch.

    checkpoints/validation.json     the validation history
    checkpoints/best/stage+2/...    checkpoints with parameters only, and their loss as the note

The best checkpoints are one level deeper than the others, where resuming and rotation do not look.
"""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.runtime.state.checkpoint import Checkpoint, Refused, scan
from murmura.swarm.runtime.state.copy_files import COPIES
from murmura.swarm.runtime.state.files import replacing, write_all

log = logging.getLogger(__name__)

BEST: Final = "best"
HISTORY: Final = "validation.json"
WHOLE_MODEL: Final = "model"
"""The name of the only part, in modes where each peer has a whole model."""
_HISTORY_BYTES_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class BestPart:
    """Identifies a part of an evaluated model. The loss distinguishes repeats of a step."""

    name: str
    validation: Validation

    @property
    def note(self) -> bytes:
        return json.dumps(encode(self.validation)).encode()


def scan_best(
    folder: Path, run: RunID, *, copies: bool = True
) -> tuple[dict[BestPart, Checkpoint], list[Refused]]:
    """Return the best checkpoints in a checkpoint directory, and the unreadable ones.

    Args:
      copies: Include the copies of other members' stages.
    """
    checkpoints, refused = scan(folder / BEST, run)
    if copies:
        checkpoints = scan(folder / COPIES / BEST, run)[0] + checkpoints
    found = {}
    for checkpoint in checkpoints:
        try:
            validation = decode(Validation, json.loads(checkpoint.manifest.note_bytes))
        except (SchemaError, ValueError, RecursionError):
            refused.append(Refused(checkpoint.manifest_file, "it has no validation loss"))
        else:
            found[BestPart(checkpoint.manifest.part, validation)] = checkpoint
    return found, refused


def read_history(folder: Path) -> ValidationHistory:
    """Return the history in a checkpoint directory, or an empty one if it is missing or damaged."""
    try:
        with (folder / HISTORY).open("rb") as file:
            return decode(ValidationHistory, json.loads(file.read(_HISTORY_BYTES_MAX)))
    except FileNotFoundError:
        pass
    except (OSError, SchemaError, ValueError, RecursionError) as error:
        log.warning("validation history ignored: path=%s reason=%s", folder / HISTORY, error)
    return ValidationHistory()


def write_history(folder: Path, history: ValidationHistory) -> None:
    """Replace the history atomically. Raises OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with replacing(folder / HISTORY) as file:
        write_all(file, json.dumps(encode(history)).encode())
