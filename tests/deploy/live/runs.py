"""Tiny runs that never finish, on text that every Python installation has."""

from murmura.swarm.inputs.data.legacy.text import read_text
from tests.deploy.live.tools import CACHE

STDLIB = CACHE / "base" / "usr" / "lib" / "python3.11"
PATTERN = "json/*.py"


def run_file(mode, table="", *, stdlib=STDLIB):
    """`stdlib` is the standard library of the Python that will train."""
    text = read_text(f"{stdlib}/{PATTERN}", bytes_max=1 << 20)
    return f"""\
name = "tiny"
mode = "{mode}"
[data]
pattern = "{{stdlib}}/{PATTERN}"
sha256 = "{text.sha256}"
[model]
layers = 3
width = 16
heads = 2
context = 16
[training]
batch = 4
steps = 10000000
evaluate_every = 10
evaluation_samples = 4
[{mode}]
{table}
"""
