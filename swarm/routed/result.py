"""The result of a routed run: the experts on this node's disk, whether the node runs or not.

Only what needs an expert's weights loads torch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from murmura.swarm.results.export.result import ResultContext, ResultError, option_refusal
from murmura.swarm.routed.info import INFO
from murmura.swarm.routed.stored import StoredExperts
from murmura.swarm.runtime.hosting.threads import load_torch

if TYPE_CHECKING:
    from murmura.swarm.inputs.inference.source import Source

_COMMAND_OPTIONS: Final = ("personal", "best")
"""Taken besides those of a running node. Each expert is already published at its best step."""


class RoutedResult:
    """Implements `Result` and `HasExperts`."""

    def __init__(self, context: ResultContext) -> None:
        self._context = context
        self.stored = StoredExperts(context.run, context.folder, context.admitted)

    def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        for option in options:
            if option not in _COMMAND_OPTIONS and (refusal := option_refusal(INFO, option)):
                raise ResultError(refusal, "see `murmura help experts`")
        load_torch(self._context.threads)
        from murmura.swarm.routed.exporting import export_experts

        return export_experts(path, self.stored, options, device=self._context.device)

    @contextmanager
    def open_model(self, expert: str) -> Iterator[Source]:
        load_torch(self._context.threads)
        library = self.stored.library(self._context.device)
        library.pin(expert)
        yield library.source()

    def listing(self, *, scored: bool) -> dict[str, dict[str, Any]]:
        rows: dict[str, dict[str, Any]] = {
            name: {"author": str(card.author), "steps": card.steps}
            for name, card in self.stored.cards().items()
        }
        if not scored:
            return rows
        load_torch(self._context.threads)
        from murmura.swarm.routed.scoring import score_experts

        scores = score_experts(self.stored, self._context.device)
        return {name: rows.get(name, {}) | score for name, score in scores.items()}
