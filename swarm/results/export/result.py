"""A run's result: the interface through which commands export and use it. Does not import torch."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.run.traits import Feature, traits_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode_info import ModeInfo

if TYPE_CHECKING:
    from murmura.swarm.inputs.inference.source import Source


class Result(Protocol):
    """Its methods block, and raise DataError, DeviceError and OSError."""

    def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write it, and return the facts of `export_facts` with any `warnings`.

        Args:
          options: those given to `murmura export`, by their flags without the leading dashes.
        """
        ...

    def open_model(self, expert: str) -> AbstractContextManager[Source]:
        """Load its language model, which stays usable after the block. Its files may not.

        Args:
          expert: answers all prompts, in place of the router's choice.
        """
        ...


@runtime_checkable
class HasExperts(Protocol):
    """A result whose experts `murmura experts` lists."""

    def listing(self, *, scored: bool) -> dict[str, dict[str, Any]]:
        """Return facts about each expert, by its name. Only scoring loads the model."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultContext:
    """What a command provides to `ModeInfo.result`. The node may or may not be running."""

    run: RunSpec
    folder: Path
    """This node's private directory for the run."""
    admitted: Callable[[Collection[PeerID]], Collection[PeerID]]
    """Returns those of the peers that the run's bans and allowlist admit at present."""
    device: str
    threads: int


class ResultError(DataError):
    """A result cannot be used as asked. `hint` says what to do instead."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason)
        self.hint = hint


def option_refusal(info: ModeInfo, option: str) -> str:
    """Explain why a mode does not take an option of `murmura export`; empty if it does."""
    if option in info.options:
        return ""
    refusal = f"--{option} is not supported in {info.name} runs"
    reason = traits_of(info.name).lacks.get(Feature.BEST_MODEL) if option == "best" else None
    return f"{refusal}: {reason}" if reason else refusal
