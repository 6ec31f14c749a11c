"""A peer's part in `murmura amend --recut`: it holds the run, and serves or gathers its state."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import trio
from safetensors import SafetensorError
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.performance import Performance
from murmura.protocols.pipeline.settings import PipelineSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.mode import NotReadyError, RunContext
from murmura.swarm.pipeline.copies.stored import (
    best_stored,
    portable_model_untrusted,
    stored_stages,
    stored_state,
)
from murmura.swarm.pipeline.export import best_parameters
from murmura.swarm.pipeline.monitoring import Monitor
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.planning.arranging import Arranger, recut_pause_s, recuts_itself
from murmura.swarm.pipeline.planning.machines import machines_of, present_cut
from murmura.swarm.pipeline.rearranging import Rearranging
from murmura.swarm.pipeline.stage.parts import parameter_specs, part_name
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.results.export.single_file import write_tensors
from murmura.swarm.runtime.calls import Answer, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.planning.estimates import ASSUMED_UPLOAD_BYTES_S
from murmura.swarm.runtime.recutting import Gathered, StoredBeyond
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.portable import (
    adopt_best,
    best_tensors,
    is_usable,
    parameters_in,
    portable_specs,
    portable_state,
)
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.start import parameters_file
from murmura.swarm.runtime.state.transfer import Fetch, FetchError, Snapshots

log = logging.getLogger(__name__)

_PREFIX: Final = "portable/"
"""Of a stage's name in the `state` service."""
_MISSING_HOST_S: Final = 600.0
"""A run that recuts itself waits this long for a stage's host, or for a replacement."""


async def adopt_recut_best(context: RunContext) -> None:
    """Take over the best model from the recut that the run starts from, if there is one."""
    run = context.run
    if not run.recut_hosts or run.start is None:
        return
    path = parameters_file(context.folder, run.start.sha256)
    adopt = partial(adopt_best, only_known=run.continues)
    try:
        await trio.to_thread.run_sync(adopt, path, run.start.step, context.checkpoints.best)
    except (OSError, SafetensorError) as error:
        log.warning("the best model before the recut is unreadable: %s", error)
    await context.checkpoints.save_best()


class StageRecutter:
    """Implements `swarm.runtime.recutting.Recutter` for one peer."""

    def __init__(
        self,
        context: RunContext,
        peer: PipelinePeer,
        monitor: Monitor,
        rearranging: Rearranging,
        resources: Resources,
    ) -> None:
        self._context = context
        self._run = context.run
        self._peer = peer
        self._monitor = monitor
        self._rearranging = rearranging
        self._staffed_s = trio.current_time()
        """When this node last saw no reason to give up on a stage's host."""
        self._resources = resources
        self._hold = trio.CancelScope()
        self._snapshots = Snapshots(
            self._part, resources.compute, resources.codec, folder=context.folder
        )

    # --- on every member ---

    async def run(self) -> None:
        """End holds when they expire, until cancelled."""
        while True:
            with self._hold:
                await trio.sleep_forever()
            self._hold = trio.CancelScope()
            self._peer.ledger.hold(held=False)

    def hold(self, seconds: float) -> bool:
        ledger = self._peer.ledger
        ledger.hold(held=seconds > 0)
        self._hold.deadline = trio.current_time() + seconds
        hosted = self._peer.state.complete
        is_applying = ledger.synced and hosted is not None and hosted.version < self._step
        return ledger.lacks_majority or not (ledger.is_committing or is_applying)

    def beside(self, state: Endpoint) -> Endpoint:
        """Add the stage's portable state to the `state` service."""

        async def answer(incoming: Incoming) -> Answer:
            is_ours = STATE.request.decode_untrusted(incoming.message).part.startswith(_PREFIX)
            return await (self._snapshots.answer if is_ours else state.answer)(incoming)

        return Endpoint(answer, state.limits_for)

    def _part(self, name: str) -> Part | None:
        hosted = self._peer.state.complete
        if (
            hosted is None
            or name != _PREFIX + part_name(hosted.stage)
            or not self._peer.ledger.held
        ):
            return None
        return Part(
            name,
            hosted.version,
            snapshot=lambda: (hosted.version, portable_state(hosted.snapshot())),
            load=lambda tensors: None,
        )

    @property
    def _step(self) -> int:
        record = self._peer.ledger.record
        return record.step if record is not None else 0

    # --- on the owner's node ---

    def is_due(self) -> bool:
        ledger = self._peer.ledger
        now_s = trio.current_time()
        has_begun = self._step > self._run.first_step or bool(self._run.recut_hosts)
        is_training = has_begun and self._step < self._run.training.steps
        is_in_run = ledger.member is not None and not (ledger.lacks_majority or ledger.leaving)
        is_free = not (ledger.held or self._peer.trainer.halted)
        may_recut = recuts_itself(self._run) and is_training and is_in_run and is_free
        if not may_recut or ledger.view.staffed(self._peer.settings.stages):
            self._staffed_s = now_s
            return may_recut and self._rearranging.prepared_recut is not None
        return len(ledger.view) > 1 and now_s >= self._staffed_s + self._patience_s

    @property
    def _patience_s(self) -> float:
        """After a recut, the missing hosts may still be downloading its state."""
        if self._step > self._run.first_step:
            return _MISSING_HOST_S
        link = self._run.settings(PipelineSpec).link_bytes_per_s(None) or ASSUMED_UPLOAD_BYTES_S
        hosts = sum(map(len, self._run.recut_hosts))
        return _MISSING_HOST_S + 2 * recut_pause_s(self._run, hosts, link)

    async def propose(self, stages: int) -> Recut:
        reports = await self._candidates()
        machines = machines_of(self._run, reports, self._monitor.step_s)
        arranger = Arranger(self._run, machines, self._run.training.steps - self._step)
        cut = None if stages else self._rearranging.prepared_recut
        try:
            if cut is None or not {m.peer for m in machines}.issuperset(chain(*cut.hosts)):
                cut = await trio.to_thread.run_sync(arranger.best_cut, stages)
            check = model_kind(self._run.model).check_stages
            await trio.to_thread.run_sync(check, self._run.data, len(cut.layers), cut.layers)
            await self._check_base_weights(reports)
        except (ValueError, DataError) as error:
            raise NotReadyError(str(error)) from error
        placed = set(chain(*cut.hosts))
        if cut == present_cut(self._run, (m for m in machines if m.peer in placed)):
            raise NotReadyError("its stages suit the members already")
        return cut

    def _present_hosts(self, reports: Mapping[PeerID, Performance]) -> Sequence[Sequence[PeerID]]:
        return present_cut(self._run, machines_of(self._run, reports)).hosts

    async def _check_base_weights(self, reports: Mapping[PeerID, Performance]) -> None:
        """Copies hold only the adapters of a stage whose host is absent."""
        can_fetch = self._context.can_fetch_weights
        for stage, hosts in enumerate(self._present_hosts(reports)):
            if not hosts and can_fetch and not await can_fetch(stage_cut(self._run, stage)):
                raise NotReadyError(
                    f"no running member has the base weights of stage {stage}: start one that has"
                    " them, or restart any member with a copy of the model, as in"
                    " `murmura run --model DIR`"
                )

    async def _candidates(self) -> dict[PeerID, Performance]:
        """A run that lacks a stage may be unable to admit peers, so then all connected ones count."""
        reports = await self._member_reports()
        if not all(self._present_hosts(reports)):
            connected = await self._context.host.peers()
            others = [p for p in connected if p not in reports and not self._context.excludes(p)]
            reports |= await self._monitor.ask(others)
        return {peer: each for peer, each in reports.items() if peer not in self._peer.suspended}

    async def _member_reports(self) -> dict[PeerID, Performance]:
        """A connected member must answer: replacing it by an older copy would lose steps."""
        members = {p for p in self._peer.ledger.view if not self._context.excludes(p)}
        reports = await self._monitor.ask(members)
        connected = set(await self._context.host.peers())
        if silent := sorted((members & connected) - reports.keys()):
            raise NotReadyError(
                f"member {silent[0].short} does not answer: try again, or update or stop that node"
            )
        return reports

    async def gather(self, cut: Recut, path: Path, stored: StoredBeyond) -> Gathered:
        step = reached = self._step
        state = await self._state_at(step) if step else None
        if state is not None:
            warnings = await self._write_with_best(path, step, state)
        elif self._peer.ledger.record is not None and await self._copy_start(step, path):
            warnings = []
        else:
            step, warnings = await self._write_last_copy(path, stored)
            since = f" from step {reached:,}" if reached > step else ""
            warnings.append(
                f"A stage's host is missing, so the run returns{since} to its last complete copy,"
                f" of step {step:,}."
            )
        if self._step != reached:
            raise NotReadyError("its leader did not pause training: try again")
        return Gathered(cut, step, tuple(warnings))

    async def _write_with_best(self, path: Path, step: int, state: dict[str, Tensor]) -> list[str]:
        """Return warnings for the owner."""
        warnings = []
        for best in await self._best_candidates(step):
            try:
                is_current = best.step == step
                parameters = parameters_in(state) if is_current else await self._retained(best)
                state = state | best_tensors(best, parameters)
                break
            except FetchError:
                warnings.append(
                    f"The model of step {best.step:,} lacks a stage, so it cannot be kept as the best."
                )
        await trio.to_thread.run_sync(write_tensors, path, state, {"step": step})
        return warnings

    async def _copy_start(self, step: int, path: Path) -> bool:
        """Return whether the run is still at a start that this node has."""
        if (start := self._run.start) is None:
            return step == 0
        file = trio.Path(parameters_file(self._context.folder, start.sha256))
        if step != start.step or not await file.exists():
            return False
        await trio.to_thread.run_sync(shutil.copyfile, file, path)
        return True

    async def _state_at(self, step: int) -> dict[str, Tensor] | None:
        """Take each stage from its hosts, or else from this disk. None if neither has one."""
        view = self._peer.ledger.view
        reports = await self._member_reports()
        hosts: dict[int, list[PeerID]] = {}
        for member in view.members:
            if member.peer in reports and reports[member.peer].stage == member.stage:
                hosts.setdefault(member.stage, []).append(member.peer)
        if not hosts:
            return None
        state: dict[str, Tensor] = {}
        for stage in set(range(self._peer.settings.stages)) - hosts.keys():
            read = partial(stored_state, self._context.folder, self._run, stage, step)
            if (stored := await trio.to_thread.run_sync(read)) is None:
                return None
            state |= await trio.to_thread.run_sync(portable_state, stored)
        for stage, peers in hosts.items():
            state |= await self._from_hosts(peers, stage, step)
        return state

    async def _write_last_copy(self, path: Path, stored: StoredBeyond) -> tuple[int, list[str]]:
        """Write the furthest complete state on any member's disk. Return its step, and warnings."""
        first_step = self._run.first_step
        own = await trio.to_thread.run_sync(stored_stages, self._context.folder, self._run)
        found = await self._portable_untrusted(own)
        warnings = []
        async with aclosing(stored(found[0] if found else first_step)) as candidates:
            async for files in candidates:
                if further := await self._portable_untrusted(files):
                    found = further
                    warnings.append(
                        f"Step {further[0]:,} was fetched from members. `murmura export --best`"
                        " will not know the models that were evaluated without this node."
                    )
                    break
        if found is not None:
            return found[0], warnings + await self._write_with_best(path, *found)
        if first_step and await self._copy_start(first_step, path):
            return first_step, []
        raise NotReadyError(
            "a stage's host is missing, and no connected member has a complete copy: start that"
            " host, or any member that has trained with it"
        )

    async def _portable_untrusted(
        self, files: list[Checkpoint]
    ) -> tuple[int, dict[str, Tensor]] | None:
        """Return the newest complete step among these files, if it is a valid state of this run."""
        shapes = {}
        for stage in range(self._peer.settings.stages):
            specs = await self._resources.compute.run_own(parameter_specs, self._run, stage)
            shapes[part_name(stage)] = specs
        return await trio.to_thread.run_sync(portable_model_untrusted, self._run, files, shapes)

    async def _from_hosts(self, hosts: list[PeerID], stage: int, step: int) -> Mapping[str, Tensor]:
        resources = self._resources
        name = _PREFIX + part_name(stage)
        if (own := self._part(name)) is not None and own.version == step:
            return (await resources.compute.run_own(own.snapshot))[1]
        fetch = Fetch(
            resources.caller,
            resources.codec,
            portable_specs(await resources.compute.run_own(parameter_specs, self._run, stage)),
            part=name,
            version=step,
            folder=self._context.folder,
            wait_s=self._peer.settings.work_s_max,
        )
        try:
            fetched = await fetch.run([peer for peer in hosts if peer != self._peer.me])
        except FetchError as error:
            raise NotReadyError(f"stage {stage} could not be fetched: {error}") from error
        if not await trio.to_thread.run_sync(is_usable, fetched.tensors):
            raise NotReadyError(f"member {fetched.donor.short} sent an invalid state")
        return fetched.tensors

    async def _best_candidates(self, step: int) -> list[Validation]:
        """Return the evaluated models up to a step that members may retain, the best first."""
        history = self._context.checkpoints.best.history
        if history.best is not None:  # this node may have joined after a better one
            read = partial(best_stored, self._context.folder, self._run, history.best)
            history = history.with_entry(await trio.to_thread.run_sync(read))
        if (best := history.until(step).best) is None:
            return []
        return list(filter(None, (best, history.until(best.step - 1).best)))

    async def _retained(self, best: Validation) -> dict[str, Tensor]:
        """Raises FetchError."""
        store = self._context.checkpoints.best
        folder = self._context.folder
        return await best_parameters(self._peer, self._resources, store, best, folder, folder)
