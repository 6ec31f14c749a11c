"""Finds the sections of a status. A section is empty while its service does not exist."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

Status: TypeAlias = Mapping[str, Any]
Section: TypeAlias = Mapping[str, Any]


def service_of(report: Status, name: str) -> Section:
    section: Section = report["services"].get(name, {})
    return section


def section_of(report: Status) -> Section:
    """Return the section of the run's mode."""
    return service_of(report, report["run"]["mode"])
