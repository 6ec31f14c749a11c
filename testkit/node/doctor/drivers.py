"""A stand-in for the GPU driver."""

from __future__ import annotations

from pathlib import Path

CUDA = "__version__ = '2.13.0'\ncuda: Optional[str] = '13.0'\nhip: Optional[str] = None\n"


def driver(folder: Path, *models: str) -> Path:
    for index, model in enumerate(models):
        (folder / f"0000:0{index}:00.0").mkdir()
        information = f"Model: \t\t {model}\nIRQ:   \t\t 164\n"
        (folder / f"0000:0{index}:00.0" / "information").write_text(information)
    return folder
