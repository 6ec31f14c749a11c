"""Gossip against the collective mode, with a bad member, and from independent initial weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from benchmarks.modes.scoring import count_differing, text_loss
from benchmarks.modes.training import Result, Task, section, train, write_run

_MEMBERS: Final = 3
_INDEPENDENT: Final = {"same_start": False, "independent_averages": 4}


def against_collective(
    task: Task, name: str, base: Path | None = None
) -> tuple[dict[str, Any], Path]:
    """Return the figures, and the collective run's export. With `base`, adapters are trained."""
    flags = ("--model", str(base)) if base else ()
    collective, gossip = (
        train(task, write_run(task, f"{name}-{mode}", *_flags(mode), *flags), _MEMBERS)
        for mode in ("collective", "gossip")
    )
    collective_loss = text_loss(collective.exports[0], task.corpus.test, base)
    gossip_loss = text_loss(gossip.exports[0], task.corpus.test, base)
    figures = {
        "loss_ratio": gossip_loss / collective_loss,
        "bytes_ratio": gossip.sent_bytes / collective.sent_bytes,
        "tokens_ratio": _samples(gossip) / _samples(collective),
        "exports_differing": count_differing(gossip.exports),
        "gossip_loss": gossip_loss,
        "collective_loss": collective_loss,
    }
    if base:
        figures["untuned_loss"] = text_loss(base, task.corpus.test)
    return figures, collective.exports[0]


def with_bad_member(task: Task, fault: str) -> dict[str, Any]:
    sound = _MEMBERS - 1
    alone = train(task, write_run(task, "sound", *_flags("gossip", sound)), sound)
    attacked = train(task, write_run(task, "bad", *_flags("gossip")), sound, fault)
    alone_loss = text_loss(alone.exports[0], task.corpus.test)
    return {
        "loss_ratio": text_loss(attacked.exports[0], task.corpus.test) / alone_loss,
        "tokens_ratio": _samples(attacked) / _samples(alone),
        "exports_differing": count_differing(alone.exports) + count_differing(attacked.exports),
        "sound_loss": alone_loss,
        "fault": fault,
    }


def from_independent_weights(task: Task) -> dict[str, float]:
    losses = {}
    for name, correct in ("corrected", True), ("uncorrected", False):
        run_file = write_run(
            task, name, *_flags("gossip"), keys=_INDEPENDENT | {"correct": correct}
        )
        export = train(task, run_file, _MEMBERS).exports[0]
        losses[f"{name}_loss"] = text_loss(export, task.corpus.test)
    return losses


def _flags(mode: str, members: int = _MEMBERS) -> tuple[str, ...]:
    return "--mode", mode, "--members", str(members)


def _samples(result: Result) -> int:
    return sum(section(report)["samples_trained"] for report in result.reports)
