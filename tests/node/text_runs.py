"""A run whose text only its founder has."""

from __future__ import annotations

from pathlib import Path

from murmura.swarm.inputs.data.legacy.documents import read_documents

RUN = """
name = "letters"
mode = "collective"
[data]
kind = "documents"
pattern = "{place}"
sha256 = "{sha256}"
[model]
layers = 1
width = 8
heads = 1
context = 8
[training]
batch = 2
steps = 3
"""


def write_run(folder: Path) -> str:
    letters = folder / "letters"
    letters.mkdir()
    for name in ("a", "b"):
        (letters / f"{name}.txt").write_text(f"Dear {name}, the geese fly south.\r\n" * 50)
    sha256 = read_documents(str(letters), bytes_max=1 << 24).sha256
    path = folder / "run.toml"
    path.write_text(RUN.format(place=letters, sha256=sha256))
    return str(path)
