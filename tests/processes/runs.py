"""Run files for real daemons."""

from __future__ import annotations

ALONE = """\
name = "alone"
mode = "{mode}"
[data]
kind = "digits"
[model]
kind = "mlp"
[{mode}]
{settings}
[training]
batch = 16
steps = 1000000
"""
