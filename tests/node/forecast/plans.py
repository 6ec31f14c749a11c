"""Forecasts at given speeds."""

from murmura.node.stored.forecast.hardware import Hardware, SampleRate
from murmura.node.stored.forecast.plan import plan_for


def plan(run, nodes, rates=(), *, alone, upload_bytes_s):
    """Forecast a run from the samples per second on each part, and with the whole model."""
    return plan_for(
        run, Hardware(SampleRate(alone, {run.mode: tuple(rates)}), upload_bytes_s), nodes
    )
