"""The service that records a run's metrics and restores them after a restart."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.stored.history.curves import POINTS_MAX
from murmura.node.stored.history.event_file import EventFile
from murmura.node.stored.history.metrics_file import MetricsFile
from murmura.node.stored.history.output import Output
from murmura.node.stored.history.sampling import Observation, observe
from murmura.node.stored.history.timeline import Record, thinned
from murmura.protocols.status.node import RunHistory
from murmura.protocols.status.services import HistorySection

_SAMPLE_EVERY_S: Final = 1.0
_RETRY_S: Final = 10.0


class Recording:
    name = "history"

    def __init__(self, participation: Participation) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._file = MetricsFile(participation.membership.folder)
        self._outputs = [Output(self._file)]
        self._is_restored = False
        self._writing = trio.Lock()
        if folder := participation.machine.config.tensorboard_dir:
            name = f"{str(participation.membership.run_id)[:8]}-{participation.peer_id.short}"
            self._outputs.append(Output(EventFile(Path(folder).expanduser().absolute() / name)))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        participation = self._participation
        task_status.started()
        await participation.joining.run_known.wait()
        participation.curves.batch = participation.run.training.batch
        participation.timeline = await trio.to_thread.run_sync(self._file.read)
        participation.curves.restore(participation.timeline.train)
        if participation.timeline.train:
            participation.curves.earlier_s = participation.timeline.train[-1].at_s
            await trio.to_thread.run_sync(self._write, [])
        self._is_restored = True
        while True:
            try:
                await trio.sleep(_RETRY_S if self._problem else _SAMPLE_EVERY_S)
            finally:  # also on shutdown
                await self._record()

    async def drain(self, deadline_s: float) -> None:
        """Record a result that has just arrived: at shutdown, the mode may be gone first."""
        if self._is_restored:
            await self._record()

    def status(self) -> HistorySection:
        timeline = self._participation.timeline
        trained = timeline.train[-1] if timeline.train else None
        validated = timeline.validation[-1] if timeline.validation else None
        return {
            "file": str(self._file.path),
            "problem": self._problem,
            "step": trained.step if trained else None,
            "loss": trained.loss if trained else None,
            "validation": {"step": validated.step, "loss": validated.loss}
            if validated and validated.loss is not None
            else None,
        }

    @property
    def _problem(self) -> str | None:
        return next((output.problem for output in self._outputs if output.problem), None)

    async def _record(self) -> None:
        with trio.CancelScope(shield=True):
            async with self._writing:
                await self._sample()

    async def _sample(self) -> None:
        participation = self._participation
        amendments = self._machine.services.status(only="amendments").get("amendments", {})
        origin = participation.run.origin
        seen = Observation(
            progress=participation.progress(),
            time=self._machine.clock.unix_s(),
            at_s=participation.curves.earlier_s + trio.current_time() - self._machine.started_s,
            batch=participation.run.training.batch,
            validations=participation.checkpoints.best.history.entries,
            amendments=amendments.get("applied", ()),
            phase=origin.number,
            first_step=origin.step,
        )
        new = observe(participation.timeline, seen)
        if any(record.kind == "rewind" for record in new):
            participation.curves.restore(participation.timeline.train)
        if new or self._problem:
            await trio.to_thread.run_sync(self._write, new)

    def _write(self, new: list[Record]) -> None:
        for output in self._outputs:
            output.write(new, self._participation.timeline)


def history_of(participation: Participation) -> RunHistory:
    """Return the curves and their marks, for `/api/history` and `murmura status --watch`."""
    unnamed = {participation.peer_id: "this node"}
    marks = [
        ("join", each.joined, f"{each.name or unnamed.get(each.peer, each.peer.short)} joined")
        for each in participation.contributions.entries
    ]
    marks += [
        ("amendment", record.step, f"amendment {record.amendment}: {record.summary}")
        for record in participation.timeline.amendments
    ]
    history = participation.checkpoints.best.history
    if (best := history.best) and len(history.entries) > 1:
        marks.append(("best", best.step, f"best checkpoint, validation loss {best.loss:.4g}"))
    validation = thinned(participation.timeline.validation, POINTS_MAX)
    return {
        **participation.curves.history.columns(),
        "validation": [[record.step, record.loss] for record in validation],
        "marks": [
            {"kind": kind, "step": step, "text": text}
            for kind, step, text in sorted(marks, key=lambda mark: mark[1])
        ],
    }
