"""Units of metrics. Each metric declares one, used by the status page, Prometheus and Grafana."""

from __future__ import annotations

from enum import Enum


class Unit(Enum):
    """Unit of a human-readable status value. Prometheus needs base units: seconds, bytes, 0 to 1."""

    symbol: str
    """Shown after the value on the status page."""
    scale: float
    """Factor that converts a value to the base unit."""
    suffix: str
    """Suffix of the metric name."""
    panel: str
    """Grafana's name for the base unit."""

    NUMBER = ("", 1.0, "", "short")
    PERCENT = ("%", 0.01, "", "percentunit")
    SECONDS = ("s", 1.0, "_seconds", "s")
    MILLISECONDS = ("ms", 0.001, "_seconds", "s")
    BYTES = ("B", 1.0, "_bytes", "bytes")

    def __init__(self, symbol: str, scale: float, suffix: str, panel: str) -> None:
        self.symbol = symbol
        self.scale = scale
        self.suffix = suffix
        self.panel = panel
