"""Decides whether an export may be written. No I/O."""

from __future__ import annotations

from dataclasses import dataclass


class LesserModelError(Exception):
    """A model is refused, because it is less than the one that is recorded or exported."""


@dataclass(slots=True, kw_only=True)
class ExportGuard:
    """The conditions of one export. Its methods raise LesserModelError."""

    steps: int
    """The run's length."""
    recorded: str = ""
    """The hash of the final model, if it is known."""
    replaces: int | None = None
    """The step of the run's final model at the destination, if there is one."""
    needs_final: bool = False
    seen: str = ""
    """Receives the hash of an undamaged model of the last step."""

    def check_step(self, step: int, flaw: str = "") -> None:
        is_early = step < self.steps
        if is_early and self.needs_final:
            raise LesserModelError(f"only step {step:,} of {self.steps:,} is available")
        if self.replaces is not None and (flaw or (is_early and step < self.replaces)):
            lesser = flaw or f"this node has only step {step:,}"
            raise LesserModelError(
                f"it has the complete model of step {self.replaces:,}, but {lesser}"
            )

    def check_hash(self, sha256: str, flaw: str = "") -> None:
        """Take the hash of a model of the last step."""
        if self.recorded not in ("", sha256):
            why = flaw or f"its hash is {sha256[:12]}, not {self.recorded[:12]}"
            raise LesserModelError(f"this is not the model with which the run finished: {why}")
        self.seen = "" if flaw else sha256
