"""The values of the setting `device`. Does not import torch."""

from __future__ import annotations

import re
from typing import Final

ALL: Final = "all"
MPS: Final = "mps"
"""The GPU of a Mac. It is used only on request, and never with other devices."""
_ONE: Final = re.compile(r"cpu|cuda(:[0-9]{1,3})?")


def device_names(setting: str) -> list[str]:
    """Split a list of devices. `auto` and `all` stay as they are."""
    return [name.strip() for name in setting.split(",")]


def names_several(setting: str) -> bool:
    return setting == ALL or len(device_names(setting)) > 1


def setting_problem(setting: str) -> str:
    """Return what is wrong with a setting; empty if it is valid."""
    names = device_names(setting)
    if setting in ("auto", ALL, MPS):
        return ""
    if not all(map(_ONE.fullmatch, names)):
        return (
            "must be auto, all, cpu, mps, cuda, cuda: and a number, or a list such as cuda:0,cuda:1"
        )
    gpus = [int(name.partition(":")[2] or 0) for name in names if name != "cpu"]
    if 0 < len(gpus) < len(names):
        return "must list either GPUs or CPUs, not both"
    return "must not list a GPU twice" if len(set(gpus)) < len(gpus) else ""
