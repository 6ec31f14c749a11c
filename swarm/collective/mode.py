"""The `collective` mode: opens the data and the model, runs the peer, checkpoints and reports status."""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgpack
import trio
from torch import Tensor

from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.messages import (
    PeerStatus,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.state import LAST_ROUNDS_MAX
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.founding import MODEL_HOLDER
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.shown import counted
from murmura.protocols.status.collective import CollectiveSection
from murmura.swarm.collective.assembly import Parts, choose_parts, open_peer
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.info import MODE
from murmura.swarm.collective.length import fitted
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica import OUTER, OWN
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import ExportRefusedError, NotReadyError, Progress, RunContext
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.abandoned import Abandoned
from murmura.swarm.runtime.state.checkpoint import latest_first
from murmura.swarm.runtime.state.part import Part, PartFacts
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.whole_model.mode import WholeModelMode
from murmura.swarm.whole_model.own_model import OwnModel
from murmura.swarm.whole_model.own_note import OwnNote, own_note

log = logging.getLogger(__name__)

_LARGE_PARAMETERS: Final = 64_000_000
_MISSED_MAX: Final = 3
"""More consecutive missed rounds than this make the node unhealthy."""
_DISTRUSTED: Final = "the other members reject this node's updates: check it with `murmura doctor`"
_CROWDED: Final = (
    "the run has more peers than `group_max` and no recipe: its groups train different models"
)
_SPLIT: Final = (
    "the run is split: this node does not average with {members} at step {step:,}, because the side"
    " that is behind cannot verify the other's lead; they merge when it has caught up, or when its"
    " members join again without their checkpoints (see `murmura help troubleshooting`)"
)
_COMPLETE: Final = "nothing: all steps are trained; `murmura export PATH` writes the model"


class CollectiveMode(WholeModelMode[Replica, CollectivePeer]):
    """One collective run on this node."""

    name = MODE
    TENSORS_MAX = 2
    FORGET_S = 30.0
    """An empty DHT lookup may just be slow, and a peer that believes it is alone forks the run."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self._spec = context.run.settings(CollectiveSpec)
        self._parts: Parts | None = None
        self._steps_trained = 0
        self._abandoned: set[Abandoned] = set()
        """What this process has left behind."""
        self._own: OwnModel | None = None
        """Checkpoints of the local model, with its steps since the last round. None if unusable."""

    async def _open_model(self, learner: Learner, resources: Resources) -> Replica:
        context = self._context
        compute = resources.compute
        parts = await compute.run_own(
            choose_parts, learner, self._run, context.me, context.folder, compute.spare_bytes
        )
        replica = parts.replica
        resumed = self._kept = await self._resume(replica, resources)

        def load(tensors: Mapping[str, Tensor], step: int) -> None:
            replica.load(tensors, [History() for _ in replica.histories])
            replica.step = step

        await self._begin_from_start(resources, replica.live, load, wanted=not resumed)
        if replica.inner.keeps_progress:
            await self._resume_own(replica, resources)
        if self._run.continues:
            replica.histories = [fitted(history, self._run) for history in replica.histories]
        self._parts = parts
        return replica

    def _release_model(self) -> None:
        super()._release_model()
        self._parts = None

    async def _resume_own(self, replica: Replica, resources: Resources) -> None:
        """Load the local model that belongs to the loaded outer state, if there is one."""
        context = self._context
        training = self._run.training
        self._own = OwnModel(
            context.checkpoints,
            OWN,
            steps=training.steps,
            unix_s=context.unix_s,
            amended=self._run.continues,
            extra=replica.outer.private(),
        )
        # Before its first round, a peer's outer parameters are those that the amendment names.
        start = 0 if replica.version else self._run.first_step
        if await self._own.resume(
            replica.learner, resources.compute, base=replica.base, since=start
        ):
            schedule = Schedule(len(replica.fragments), self._spec.local_steps, training.steps)
            loaded = self._own.loaded
            averaged_at = replica.step
            await resources.compute.run_own(
                functools.partial(replica.resume_local, schedule, start, settled=loaded.settled)
            )
            replica.step = max(replica.step, averaged_at)
            self._kept = True
            self._stored_phase = loaded.phase
        self._own.new_epoch()

    def _open_peer(self, resources: Resources, model: Replica, *, founds: bool) -> CollectivePeer:
        assert self._parts is not None
        return open_peer(
            self._context,
            resources,
            self._parts,
            founds=founds,
            kept=self._kept,
            hooks=CollectiveHooks(
                trained=self._trained,
                stepped=functools.partial(self._stepped, resources),
                evaluated=self._evaluated,
                retain=self._local.retain,
                averaged=functools.partial(self._averaged, resources),
                finished=functools.partial(self._finished, resources),
                look=self._presence.look_now,
                left=self._left.set,
                failed=self._stop_if_out_of_memory,
                stopped=self._stopped,
                step_weight=self._step_weight,
                abandons=functools.partial(self._abandons, resources),
                adopted=functools.partial(self._adopted, resources),
            ),
            run_batch=self._run_batch,
            has_data=self._local.has_data,
        )

    def _contacts(self) -> tuple[PeerID, ...]:
        """Members count toward `peers_to_start` only once they have loaded the model."""
        loaded = tuple(peer for peer in self._claims if peer not in self._loading)
        waits = not self._step and len(loaded) + 1 < self._spec.peers_to_start
        return loaded if waits else super()._contacts()

    def _step_weight(self, peer: PeerID) -> float:
        """The work of a daemon is counted in samples, or in steps of the run's batch size."""
        return 1.0

    def _result(self, model: Replica) -> tuple[str, Tensor]:
        return model.base.hex(), model.outer.parameters

    def final_name(self) -> str | None:
        return self._final_model()

    def judges(self) -> Collection[PeerID]:
        """Return the peers of a verified run whose work is used: their verdicts count."""
        return frozenset(filter(self.is_judge, (self._context.me, *self._claims)))

    def is_judge(self, peer: PeerID) -> bool:
        return self._parts is not None and self._parts.is_judge(peer)

    # --- checkpoints ---

    async def _averaged(self, resources: Resources, *, last: bool = False) -> None:
        if self._is_over and not last:
            return  # `_finished` writes one checkpoint after all final rounds
        for part in self._outer_part():
            await self._offer(part, resources, last=last)

    async def _abandons(self, resources: Resources, parted_at: int) -> None:
        """Keep the outer state if the adopted lineage lacks more than a round of it."""
        assert self._peer is not None
        for part in self._outer_part():
            steps = min(part.version, self._run.training.steps)
            steps -= max(parted_at, self._run.origin.step)
            if steps > self._peer.core.state.round_steps:
                item = await self._context.checkpoints.abandon(part, resources.compute, steps=steps)
                self._abandoned.add(item)
                self._local.forget_results()
                log.warning("%s", item.notice(self._run))

    async def _adopted(self, resources: Resources, supersedes: bool) -> None:
        """Later checkpoints of the old state must not be resumed or exported in place of the new one."""
        if supersedes and self._model is not None:
            step = min(self._model.version, self._run.training.steps)
            await self._context.checkpoints.forget_from(step)
            self._context.checkpoints.best.rewind(step)
        await self._averaged(resources, last=supersedes)

    async def _stepped(self, resources: Resources) -> None:
        for part in self._own_part():
            await self._offer(part, resources)

    async def _offer(self, part: Part, resources: Resources, *, last: bool = False) -> None:
        # The whole state is in one part, so peers need not write the same versions.
        await self._context.checkpoints.offer(part, resources.compute, last=last, any_version=True)

    async def _finished(self, resources: Resources) -> None:
        log.info("all steps are trained and averaged: steps=%d", self._run.training.steps)
        for part in self._own_part():
            await self._offer(part, resources, last=True)
        await self._averaged(resources, last=True)
        if self._keeps_only_result and not self._own_part():
            await self._context.checkpoints.conclude(self._outer_part(), unused=OWN)

    @property
    def _keeps_only_result(self) -> bool:
        """A large optimizer state is not worth storing for an extension, which can warm up a new one.

        Without a recipe or shared data, that checkpoint also has the position in the data.
        """
        is_large = (
            self._model is not None and self._model.learner.layout.elements >= _LARGE_PARAMETERS
        )
        return is_large and bool(self._spec.recipe) and not self._run.has_own_data

    def _stopped(self) -> None:
        """Called after the last round of a script that stops early; see `swarm.collective.script`."""

    @property
    def _is_over(self) -> bool:
        return (self._step or 0) >= self._run.training.steps

    async def _resume(self, replica: Replica, resources: Resources) -> bool:
        """Load the newest usable checkpoint, and return whether there was one."""
        checkpoints = self._context.checkpoints
        last = self._run.training.steps + LAST_ROUNDS_MAX
        found = await checkpoints.scan(None if self._run.continues else last)  # it may be shortened
        _, own = await resources.compute.run_own(replica.live)
        for checkpoint in latest_first(found, self._run.training.steps):
            manifest = checkpoint.manifest
            histories = histories_of(manifest.note_bytes, len(replica.histories))
            if manifest.part != OUTER or histories is None:
                continue
            tensors = await checkpoints.load(checkpoint, expected_specs(own))
            if tensors is None:
                continue
            await resources.compute.run_own(replica.load, tensors, histories)
            replica.changed_unix_s = manifest.written_unix_s
            replica.recall(unpack_untrusted(manifest.note_bytes))
            replica.step = min(replica.version, self._run.training.steps)
            log.info("resuming from a checkpoint: step=%d", replica.step)
            return True
        return False

    def _facts(self, version: int) -> PartFacts:
        replica = self._model
        assert replica is not None
        fragments = tuple(fragment.status for fragment in replica.kept())
        note = encode_message(PeerStatus(replica.step, fragments)) | replica.note()
        return PartFacts(data_position=replica.step, note=bytes(msgpack.packb(note)))

    # --- status ---

    def _trained(self, trained: TrainedBatch) -> None:
        self._steps_trained += trained.finite
        self._local.trained(trained)

    @property
    def _step(self) -> int | None:
        return self._model.step if self._model is not None else None

    def progress(self) -> Progress:
        progress = super().progress()
        peer = self._peer
        if peer is None:
            return progress
        is_gathering = peer.core.waits_for_peers > 0 and not peer.core.awaits_holder
        progress = dataclasses.replace(
            progress,
            in_run=progress.in_run and peer.core.state.ready,
            only_follows=not (peer.core.state.ready or peer.core.state.options.kept),
            resting=is_gathering or peer.core.state.progress.is_fetching,
            samples_trained=self._local.recent.samples_trained,
            warnings=(*progress.warnings, *self._warnings(peer)),
        )
        progress = peer.workload.annotate(progress)
        has_rounds = not peer.core.finished and progress.role != "standby"
        problems = self._round_problems(peer.core.state.missed_in_row if has_rounds else 0)
        return dataclasses.replace(progress, problems=(*progress.problems, *problems))

    def stop_waiting(self) -> str:
        """See `swarm.mode.Forceable`."""
        if self._peer is None:
            raise NotReadyError("this node has not joined the run yet")
        return self._peer.workload.stop_waiting()

    async def recovered(self) -> None:
        """See `swarm.mode.Recovering`."""
        if self._peer is not None:
            await self._peer.workload.recovered()

    def _warnings(self, peer: CollectivePeer) -> Iterator[str]:
        if peer.defence.is_distrusted:
            yield _DISTRUSTED
        for item in self._context.checkpoints.abandoned:
            if any(map(item.is_same, self._abandoned)) or item.step > peer.core.state.step:
                yield item.notice(self._run)
        apart = peer.core.state.progress.apart
        if versions := [apart[member] for member in peer.core.state.contacts if member in apart]:
            yield _SPLIT.format(members=counted(len(versions), "member"), step=max(versions))

    def _round_problems(self, missed: int) -> Iterator[str]:
        """Yield a problem if several rounds in a row were missed, or the run has outgrown one group."""
        if not self._spec.recipe and len(self._claims) >= self._spec.group_max:
            yield _CROWDED
        if missed > _MISSED_MAX:
            yield f"the last {missed} rounds were missed"

    def _waiting_for(self) -> str | None:
        if self._peer is None:
            return None
        core = self._peer.core
        if core.finished:
            return _COMPLETE if self._peer.finished else "the final evaluation and checkpoint"
        if core.awaits_holder:
            return MODEL_HOLDER
        if core.starting:
            return "the current model from another member"
        if core.waits_for_peers:
            return f"{counted(core.waits_for_peers, 'more peer')} before starting"
        return "the other members' updates" if core.waiting_for_mean else None

    def detail(self) -> CollectiveSection:
        return {**super().detail(), **self._rounds_detail()}

    def _rounds_detail(self) -> CollectiveSection:
        peer = self._peer
        replica = self._model
        if peer is None or replica is None:
            return {}
        core = peer.core
        now_s = trio.current_time()
        last_s = core.state.last_round_s
        exchanged = peer.bytes_exchanged
        status: CollectiveSection = {
            "samples_trained": self._local.recent.samples_trained,
            "abandoned": [
                {
                    "step": item.step,
                    "steps": item.steps,
                    "checkpoint": str(item.checkpoint) if item.checkpoint else None,
                }
                for item in self._context.checkpoints.abandoned
            ],
            "repairs": peer.sync.repairs,
            "steps_trained": self._steps_trained,
            "bytes_exchanged": exchanged,
            "bytes_per_step": round(exchanged / max(1, self._steps_trained)),
            "payload_bytes_per_step": round(peer.payload_bytes / max(1, self._steps_trained), 1),
            "rounds_replayed": peer.sync.replay.rounds_replayed if peer.sync.replay else 0,
            "rounds": core.state.rounds,
            "rounds_missed": core.state.missed,
            "rounds_missed_in_row": core.state.missed_in_row,
            "last_round_seconds": None if last_s is None else round(now_s - last_s, 1),
            "group": len(peer.last_group),
            "joined_early": core.state.joined_early,
            "adoptions": core.state.progress.adoptions,
            "rollbacks": core.state.rollbacks,
            "fragments": [
                {
                    "numbers": replica.fragments.size(index),
                    "averaged_at_step": fragment.version,
                    "line": fragment.lineage_hash.hex()[:8],
                    "round": fragment.round,
                    "steps_not_averaged": fragment.trained,
                }
                for index, fragment in enumerate(core.state.fragments)
            ],
            "members": [
                {"peer_id": str(who), "role": peer.workload.role_of(who)}
                for who in core.state.contacts
            ],
        }
        if peer.offering:
            status["another_machine_saves"] = peer.offering.another_saves()
        return {**peer.workload.detail(), **peer.defence.detail(), **status}

    # --- the model ---

    def parts(self) -> Sequence[Part]:
        return (*self._outer_part(), *self._own_part())

    def _own_part(self) -> Sequence[Part]:
        replica = self._model
        if replica is None or self._own is None:
            return ()
        is_final = self._is_over and not any(replica.trained)
        may_be_extended = self._run.security.owner_key and replica.learner.trained
        may_be_extended = may_be_extended and not self._keeps_only_result
        if is_final and (not may_be_extended or self._own.loaded.base == replica.base):
            return ()  # only an extension needs the optimizer state, and one copy of it
        if self._peer is not None and self._peer.divergence.halted:
            return ()  # it has been rolled back to the outer parameters
        # After a graceful exit, no outer gradient is in flight.
        settled = is_final or self._left.is_set()
        note = OwnNote(
            base=replica.base, alone=replica.is_alone, settled=settled, phase=self._phase
        )

        def matches(stored: bytes) -> bool:
            """The model has the same version before and after an average."""
            return own_note(stored).base == note.base

        part = self._own.part(replica.learner, note)
        return (dataclasses.replace(part, needs=(OUTER,), base=self._outer_part, matches=matches),)

    def _outer_part(self) -> Sequence[Part]:
        replica = self._model
        if replica is None or not replica.version:
            return ()

        def load(tensors: Mapping[str, Tensor]) -> None:
            replica.load(tensors, replica.histories)

        def matches(note: bytes) -> bool:
            """Both sides of a partition reach the same versions, with different lineages."""
            stored = histories_of(note, len(replica.histories)) or ()
            return [h.hashes for h in stored] == [h.hashes for h in replica.histories]

        return (
            Part(
                OUTER, replica.version, replica.whole, load, self._facts, matches, live=replica.live
            ),
        )

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the outer parameters, or the local ones if this peer trains alone."""
        if options.get("best"):
            return await self._write_best(path, options)
        peer = self._peer
        replica = self._model
        if peer is None or replica is None or not peer.core.state.ready:
            raise ExportRefusedError("this node has not started training yet")

        step, parameters = await peer.on_model(replica.best)
        tensors = SpooledTensors(replica.learner.layout.views(parameters))
        return await self._write(path, StoredModel(step, tensors), options)


def histories_of(note: bytes, fragments: int) -> list[History] | None:
    """Read the fragments' histories from a checkpoint's note. None if they do not fit the run."""
    try:
        plain = unpack_untrusted(note)
        if isinstance(plain, dict):  # the rest is for `Replica.recall`
            plain = {key: value for key, value in plain.items() if key in ("tag", "body")}
        status = decode_message_untrusted(plain)
    except RemoteProtocolError:
        return None
    if not isinstance(status, PeerStatus) or len(status.fragments) != fragments:
        return None
    return [History(fragment.version, fragment.lines) for fragment in status.fragments]
