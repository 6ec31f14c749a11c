"""Small runs for a learner."""

from __future__ import annotations

from typing import Any

from murmura.protocols.run import run_from_plain

PLAIN: dict[str, Any] = {
    "name": "digits",
    "mode": "collective",
    "data": {"kind": "digits"},
    "model": {"kind": "mlp", "width": 16},
    "training": {"batch": 12, "steps": 10},
    "collective": {},
}
RUN = run_from_plain(PLAIN)
