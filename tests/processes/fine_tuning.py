"""Fine-tunes a tiny pretrained model on real daemons."""

from __future__ import annotations

from typing import Any


def trained(status: dict[str, Any]) -> bool:
    """All steps are behind this node's model, and averaged."""
    section = status["services"].get(status["run"]["mode"] or "", {})
    at_end = section.get("steps") is not None and section.get("step") == section["steps"]
    return at_end and section.get("finished", True)
