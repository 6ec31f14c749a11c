"""The smallest model that a report can measure."""

from __future__ import annotations

from murmura.node.commands.report.random_run import Size

TINY = Size(layers=1, width=16, vocabulary=64, context=16, batch=2)
