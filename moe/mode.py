"""The `moe` mode: hosts experts, has the trunk trained (`moe.trunk.training`), and reports status."""

from __future__ import annotations

import dataclasses
import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgpack
import trio
from torch import Tensor

from murmura.moe.calls.layer_calls import LayerCalls
from murmura.moe.calls.layer_host import LayerHost
from murmura.moe.calls.peer import ExpertPeer, PeerSettings
from murmura.moe.calls.server import ROWS_MAX
from murmura.moe.checks.probes import ExpertProbe, LayerProbe, Prober
from murmura.moe.huggingface.rows import RowCodec
from murmura.moe.placement.capacity import expert_bytes_max, find_capacity
from murmura.moe.placement.placing import ExpertPlacing
from murmura.moe.planning.final_record import FINAL_PART
from murmura.moe.planning.forecast import expert_count, expert_parameters, trunk_parameters
from murmura.moe.planning.info import MODE, checkpoint_parts
from murmura.moe.result.exporting import Exporting
from murmura.moe.result.gathering import LiveExperts
from murmura.moe.result.outcome import COMPLETE, FORCE_HINT, Outcome
from murmura.moe.result.stored import HeldPart, Inventory, store_inventory
from murmura.moe.sparing import Pace, Sparing
from murmura.moe.storage.disk import part_name, part_of
from murmura.moe.table import call_figures, expert_rows, host_rows
from murmura.moe.trunk.architecture import architecture_of
from murmura.moe.trunk.layer_client import LayerClient
from murmura.moe.trunk.layer_trainer import LayerTrainer
from murmura.moe.trunk.task import ByteTrainer
from murmura.moe.trunk.training import Trainer, TrunkSetup, TrunkTraining
from murmura.protocols.founding import MODEL_HOLDER
from murmura.protocols.frames import Limits, number_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.checks.accusations import WITNESSES
from murmura.protocols.moe.layer_calls import LAYER_LIMITS
from murmura.protocols.moe.settings import MoeSpec, grids_of, sizes_of
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.network.records import run_key
from murmura.protocols.shown import counted
from murmura.protocols.status.moe import MoeSection
from murmura.protocols.wire.ports import DirectoryRecord
from murmura.swarm.gossip.peer import GOSSIP
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode import (
    ExportRefusedError,
    Handover,
    LastHolderError,
    NotReadyError,
    Progress,
    RunContext,
)
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.errors import ClosedError
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.runtime.presence import LOOK_UP_EVERY_S, Presence
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import InitialState
from murmura.swarm.runtime.state.manifest import MANIFEST_BYTES_MAX
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.snapshot import Snapshot
from murmura.swarm.runtime.state.transfer import Snapshots as StateService
from murmura.swarm.whole_model.out_of_memory import LEAVE_S
from murmura.swarm.whole_model.setup import initial_state, open_device

_BEGIN_S: Final = 60.0
"""The wait for all experts, after which a node trains without the missing ones."""
_LOOK_S: Final = 0.2
_ACTIVATIONS_SHARE: Final = 1 / 3
"""Of the spare memory, most of which experts may take."""
_CAPACITY_MAX: Final = 1 << 20
"""Caps the number of experts that a node claims to have room for."""
_LIST_BYTES: Final = 4 << 20
"""Limits the lists of all experts: of a `[start]` checkpoint, the final model and the losses."""


class MoeMode:
    """One moe run on this node."""

    name = MODE
    batch_max = ROWS_MAX

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._run = context.run
        self._spec = context.run.settings(MoeSpec)
        self._model = sizes_of(context.run)
        self._grids = grids_of(context.run)
        self._experts = expert_count(context.run)
        self._architecture = architecture_of(context.run)
        self._capacity = 0
        self._presence = Presence(
            context.host, context.directory, context.run.run_id, MODE, records=self._records
        )
        self._peer: ExpertPeer | None = None
        self._placing: ExpertPlacing | None = None
        self._outcome: Outcome | None = None
        self._layer_host: LayerHost | None = None
        self._trainer: Trainer | None = None
        self._trunk = TrunkTraining(context, self._lacks_experts)
        self._state: StateService | None = None
        self._initial: InitialState | None = None
        """The checkpoint of a run with `[start]`."""
        self._device = "cpu"
        self._resources: Resources | None = None
        self._capacities: dict[PeerID, int] = {}
        self._experts_left = trio.Event()
        self._awaits_holder = False
        self._sparing = Sparing(context, self._pace)
        self._handing_over = trio.CancelScope()

    @property
    def steps_failed(self) -> int:
        """Times that a training step found too few experts; each was tried again."""
        return self._trainer.steps_failed if self._trainer is not None else 0

    @property
    def limits(self) -> Limits:
        """Answers are rows of experts, their parameters, verdicts, offers, manifests and chunks.

        These limits also apply to requests while the mode restarts.
        """
        rows_bytes = self._run.training.batch * self._model.context * self._model.width * 8
        if self._model.has_tokenizer:
            rows_bytes = LAYER_LIMITS.body_bytes_max
        return Limits(
            header_bytes_max=_LIST_BYTES,
            body_bytes_max=max(MANIFEST_BYTES_MAX, rows_bytes, expert_bytes_max(self._run)),
            tensors_max=LAYER_LIMITS.tensors_max,
        )

    def wire(self) -> Mapping[str, Endpoint]:
        if self._peer is None or self._placing is None or self._state is None:
            return {}
        wire = {
            **(self._layer_host or self._peer).wire(),
            **self._placing.wire(),
            **self._sparing.wire(),
            **(self._outcome.wire() if self._outcome else {}),
            **STATE.serve(self._answer_state),
            **GOSSIP.serve(self._answer_gossip, limits_for=self._gossip_limits),
        }
        return self._initial.beside(wire) if self._initial is not None else wire

    # --- running ---

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        founds = await self._context.founding()
        await self._wait_for_a_member()
        is_new_phase = self._run.amendment is not None and not self._run.continues
        if not (founds or is_new_phase) and self._peer is None:
            await self._sparing.wait_until_needed(resources)
        await self._sparing.rate(resources.compute)
        role = self._sparing.role
        self._context.checkpoints.retain((FINAL_PART, *checkpoint_parts(self._run)))
        await self._store_inventory(None)
        self._resources = resources
        self._device = await resources.compute.run_own(open_device, resources.compute.device)
        if not await self._can_build_experts(resources):
            task_status.started()
            await trio.sleep_forever()
        if self._peer is not None:  # the capacity stays: this node's own state would count as taken
            self._peer.server.experts.clear()  # the previous trunk would keep them in memory
        elif role.hosts:
            self._capacity = await find_capacity(self._context, resources.compute, self._device)
        parts = 1 + self._experts
        self._initial = initial_state(self._context, resources, lambda: self._capacities, parts)
        peer = self._peer = self._new_peer(resources)
        peer.dispatch.is_relayed = self._context.is_relayed
        placing = self._placing = self._new_placing(resources, peer)
        self._state = StateService(
            self._find_part,
            resources.compute,
            resources.codec,
            kept=self._find_kept,
            asked_max=WITNESSES,
        )
        trainer = self._trainer = self._new_trainer(resources, peer, placing)
        outcome = Outcome(
            LiveExperts(self._context, resources, peer, placing),
            self._trunk,
            trains=role.trains,
            listed=lambda: self._capacities,
            is_hosted=lambda: not self._unhosted,
        )
        await outcome.restore(self._outcome)
        self._outcome = outcome
        peer.watch(self._grids)
        async with trio.open_nursery() as nursery:
            try:
                nursery.start_soon(self._presence.run)
                if role.is_listed:
                    self._presence.announce(bytes(msgpack.packb({"room": self._capacity})))
                await nursery.start(placing.run)
                await nursery.start(peer.run)
                nursery.start_soon(outcome.run)
                self._tell_nodes()
                task_status.started()
                self._context.lifecycle.has_state(self.name, "hosting experts")
                nursery.start_soon(self._look_until_begun, peer)
                if role.trains:
                    await self._train(resources, trainer, founds=founds)
                await trio.sleep_forever()
            finally:
                self._trunk.gossip = None
                self._handing_over.cancel()

    async def _can_build_experts(self, resources: Resources) -> bool:
        try:
            first = next(self._grids[0].uids())
            await resources.compute.run_own(self._architecture.build_expert, first)
        except DataError as error:
            self._trunk.local.stop(str(error))
            return False
        return True

    async def _wait_for_a_member(self) -> None:
        """A node without checkpoints would otherwise create the experts of a begun run again."""
        context = self._context
        if not context.has_begun() or self._peer is not None or await self._sparing.has_state():
            return
        key = run_key(self._run.run_id, MODE)
        while all(record.peer == context.me for record in await context.directory.look_up(key)):
            self._awaits_holder = True
            await trio.sleep(LOOK_UP_EVERY_S)
        self._awaits_holder = False

    async def _initial_expert(self, uid: ExpertUID) -> Mapping[str, Tensor] | None:
        if self._initial is None or self._placing is None:
            return None
        state = await self._initial.tensors(self._placing.expected, part=part_name(uid))
        self._context.lifecycle.has_state(self.name, "hosting experts")
        return state

    def _new_peer(self, resources: Resources) -> ExpertPeer:
        run = self._run
        return ExpertPeer(
            me=self._context.me,
            run=run.run_id,
            directory=self._context.directory,
            caller=resources.caller,
            compute=resources.compute,
            unix_s=self._context.unix_s,
            rate=self._expert_rate,
            settings=PeerSettings.of_run(run, clip_norm=run.optimizer.clip_norm),
            failed=self._host_failed,
            newer=self._newer_generation,
            looked=self._looked,
        )

    def _expert_rate(self, version: int) -> float:
        """For the byte model, whose experts step once for each trainer."""
        spec = self._spec
        optimizer = self._run.optimizer
        rate = optimizer.lr
        if spec.expert_steps:
            rate = learning_rate(optimizer, step=version, steps=spec.expert_steps)
        elif spec.recipe:
            step = self._trunk.step or version // max(1, len(self._capacities))
            rate = learning_rate(optimizer, step=step, steps=self._run.training.steps)
        return spec.expert_rate * rate

    def _host_failed(self, peer: PeerID) -> None:
        if self._placing is not None:
            self._placing.suspect(peer)

    def _newer_generation(self, uid: ExpertUID, generation: int) -> None:
        if self._placing is not None:
            self._placing.newer(uid, generation)

    def _looked(self) -> None:
        if self._placing is not None:
            self._placing.looked()
            if self._placing.core.has_unlisted_host:
                self._presence.look_now()

    def _new_placing(self, resources: Resources, peer: ExpertPeer) -> ExpertPlacing:
        return ExpertPlacing(
            self._context,
            resources,
            peer,
            spec=self._spec,
            grids=self._grids,
            make=self._architecture.build_expert,
            optimizer=self._run.optimizer,
            row=(self._model.width,),
            capacity=self._capacity,
            device=self._device,
            left=self._experts_left.set,
            initial=self._initial_expert,
            saves_memory=self._model.has_tokenizer,
            needs_all=self._model.has_tokenizer,
            probe=self._new_probe(resources),
        )

    def _new_probe(self, resources: Resources) -> Prober:
        if self._model.has_tokenizer:
            return LayerProbe(resources, RowCodec(self._spec, self._model.width))
        return ExpertProbe(resources, self._model.width, self._run.model.dtype)

    def _new_trainer(
        self, resources: Resources, peer: ExpertPeer, placing: ExpertPlacing
    ) -> Trainer:
        if not self._model.has_tokenizer:
            return ByteTrainer(self._run, peer.network)
        self._layer_host = LayerHost(
            self._run, peer.server, resources.compute, is_faulty=self._trunk.refuses
        )
        calls = LayerCalls(
            me=self._context.me,
            peer=peer,
            local=self._layer_host,
            resources=resources,
            samples=placing.spot_checker.samples,
            withholding=placing.withholding,
            suspect=placing.suspect,
            deadline_s=self._run.deadlines.ceiling_s,
        )
        spare_bytes = int(_ACTIVATIONS_SHARE * resources.compute.spare_bytes)
        return LayerTrainer(self._run, LayerClient(calls), spare_bytes or None)

    async def _train(self, resources: Resources, trainer: Trainer, *, founds: bool) -> None:
        setup = TrunkSetup(
            resources=resources,
            trainer=trainer,
            device=self._device,
            initial=self._initial,
            founds=founds,
            wait_for_experts=self._wait_for_experts,
            started=self._tell_nodes,
            look=self._presence.look_now,
            failed=self._stop_if_out_of_memory,
        )
        try:
            await self._trunk.run(setup)
        except DataError as error:
            self._trunk.local.stop(str(error))
        except Exception as error:
            if not await self._stop_if_out_of_memory(error, "loading the model"):
                raise

    async def _stop_if_out_of_memory(self, error: Exception, activity: str = "training") -> bool:
        """Hand over the experts and show why, because a restart would fail again."""
        if not self._trunk.local.stop_if_out_of_memory(error, activity):
            return False
        self._trunk.left.set()
        await self.drain(LEAVE_S)
        return True

    async def _wait_for_experts(self) -> None:
        """Only the byte model can train without some experts, and a full grid is better."""
        await self._wait_for_hosts(math.inf if self._model.has_tokenizer else _BEGIN_S)
        if self.final_name() is not None:  # it would only evaluate an incomplete model
            await self._wait_for_hosts(math.inf)

    async def _wait_for_hosts(self, timeout_s: float) -> bool:
        return await _wait_until(lambda: not self._unhosted, timeout_s)

    async def _wait_for_sound_hosts(self, timeout_s: float) -> bool:
        """This node still sees itself as the host of faulty experts, but does not compute with them."""
        return await _wait_until(
            lambda: not (self._unhosted or self._has_faulty_experts), timeout_s
        )

    async def _look_until_begun(self, peer: ExpertPeer) -> None:
        """Look for other nodes and experts every second until all experts are alive."""
        while self._unhosted and self.final_name() is None:
            self._presence.look_now()
            peer.search.refresh()
            await trio.sleep(1.0)

    # --- members ---

    def _records(self, records: Sequence[DirectoryRecord]) -> None:
        self._capacities = {
            record.peer: min(capacity, _CAPACITY_MAX)
            for record in records
            if (capacity := number_untrusted(record.value, "room")) is not None
        }
        self._tell_nodes()

    def _tell_nodes(self) -> None:
        if self._placing is not None:
            self._placing.nodes_seen(self._capacities)
        if self._trunk.gossip is not None:
            self._trunk.gossip.contacts_found(tuple(self._capacities))

    # --- services ---

    async def _answer_state(self, incoming: Incoming) -> Answer:
        assert self._state is not None
        return await self._state.answer(incoming)

    async def _answer_gossip(self, incoming: Incoming) -> Answer:
        if self._trunk.gossip is None:
            raise Refusal("busy", "this node is not training yet", 1.0)
        return await self._trunk.gossip.answer(incoming)

    def _gossip_limits(self, peer: PeerID) -> Limits:
        if self._trunk.gossip is None:
            # The answer is "busy": a trainer that started earlier is not at fault for pushing.
            trunk_bytes = 8 * trunk_parameters(self._model, self._spec)
            self._context.guard.allow_body(trunk_bytes)
            body_bytes = max(self.limits.body_bytes_max, trunk_bytes)
            return dataclasses.replace(self.limits, body_bytes_max=body_bytes, tensors_max=1)
        return self._trunk.gossip.limits

    def _find_part(self, name: str) -> Part | None:
        return self._placing.find_part(name) if self._placing is not None else None

    def _find_kept(self, name: str, version: int) -> Snapshot | None:
        found = self._placing.snapshots.find(name, version) if self._placing is not None else None
        if found is None and self._trunk.gossip is not None:
            found = self._trunk.gossip.snapshots.find(name, version)
        return found

    # --- leaving ---

    async def hand_over(self) -> Handover | None:
        """See `swarm.mode.Replacing`."""
        if self._outcome is None or self._placing is None or not self._placing.is_running:
            raise NotReadyError("this node has not loaded its experts yet")
        leaving = self._outcome.leaving
        if not self._placing.core.safeguard.is_trained:
            return None
        leaving.is_leaving = True
        with trio.CancelScope() as self._handing_over:
            if remaining := await leaving.deposit_all():  # while this node can still stay
                leaving.is_leaving = False
                raise LastHolderError(remaining)
            with trio.move_on_after(LEAVE_S):
                await self._stop_training()
            await leaving.release_experts(self._experts_left)
            remaining = await leaving.deposit_all()
            holders = tuple(sorted(set(leaving.holders.values())))
            return Handover(None, self.progress().step or 0, holders, tuple(remaining))
        raise NotReadyError("a stop, a pause or a failure came first")

    def stop_waiting(self) -> str:
        if self._outcome is None:
            raise NotReadyError("this node has not joined the run yet")
        return self._outcome.stop_waiting()

    async def _stop_training(self) -> None:
        if self._trainer is not None:
            self._trainer.leave()
        await self._trunk.drain()

    async def drain(self, deadline_s: float) -> None:
        """Stop training, hand over the experts, and withdraw."""
        trainers = self._trunk.trainers
        self._handing_over.cancel()
        with trio.move_on_after(max(1.0, deadline_s - 2.0)):
            await self._stop_training()
            if self._placing is not None:
                self._placing.drain()
                await self._experts_left.wait()
        if self._outcome is not None:
            await self._outcome.missing.publish()
        held = (HeldPart(p.name, p.facts(p.version).epoch, p.version) for p in self.parts())
        await self._store_inventory(Inventory(tuple(held), trainers, seals=True))
        with trio.move_on_after(2.0):
            await self._presence.withdraw()

    async def _store_inventory(self, inventory: Inventory | None) -> None:
        if inventory is None or self._context.checkpoints.enabled:
            folder = self._context.folder
            await trio.to_thread.run_sync(store_inventory, folder, self._run.run_id, inventory)

    # --- status ---

    @property
    def _unhosted(self) -> int:
        """The number of experts without a known host."""
        if self._peer is None:
            return self._experts
        now_s = trio.current_time()
        view = self._peer.view
        return self._experts - sum(len(view.alive_places(grid, now_s)) for grid in self._grids)

    def _lacks_experts(self) -> bool:
        return not self._model.has_tokenizer and self._unhosted > 0

    def _pace(self) -> Pace:
        trunk = self._trunk.progress()
        step = trunk.step or 0
        is_training = self._sparing.role.trains and not trunk.problems
        is_starting = not (step or self._nodes_missing > 0)
        is_hosted = is_starting or not self._unhosted
        return Pace(
            is_complete=is_training and is_hosted,
            is_finished=bool(self.progress().finished),
            step=step,
            samples_per_second=trunk.samples_per_second or 0.0,
        )

    def progress(self) -> Progress:
        if pace := self._sparing.reported:
            steps = self._run.training.steps
            return Progress(
                role="standby",
                step=min(pace.step, steps - 1),
                steps=steps,
                finished=False,
                waiting_for="the final model (a spare: with its experts, the run would not end sooner)",
                resting=True,
                only_follows=True,
            )
        trains = self._trunk.gossip is not None
        hosted = len(self._peer.server.hosted) if self._peer is not None else 0
        trunk = self._trunk.progress()
        placing = self._placing
        of_experts = (*placing.losses.warnings, *placing.accusing.warnings()) if placing else ()
        progress = dataclasses.replace(
            trunk,
            in_run=self._peer is not None,
            step=self._sparing.step if trunk.step is None else trunk.step,
            role=f"{hosted} experts" + (", trains" if trains else ""),
            peers=len(self._capacities) + 1,
            waiting_for=trunk.waiting_for or self._waiting_for(),
            resting=not trains
            and (not self._sparing.role.trains or self._returning_s > 0 or self._nodes_missing > 0),
            warnings=(*trunk.warnings, *of_experts),
            only_follows=not self._sparing.role.is_listed,
        )
        if self._outcome is None:
            return progress
        return self._outcome.annotate(progress, is_full=bool(trunk.finished) and self._is_full)

    def final_name(self) -> str | None:
        """See `swarm.mode.Concluding`."""
        name = self._outcome.ending.name if self._outcome is not None else None
        return name.hex() if name else None

    def is_replicating(self) -> bool:
        """See `swarm.mode.Replicating`."""
        return self._outcome is not None and self._outcome.ending.is_copying

    @property
    def _is_full(self) -> bool:
        """Whether experts lack a host, and no member has room for them."""
        assert self._placing is not None
        core = self._placing.core
        has_room = len(core.own) < core.capacity or any(n > 0 for n in core.spare().values())
        return not has_room and self._unhosted > 0

    @property
    def _has_faulty_experts(self) -> bool:
        return bool(self._placing and self._placing.core.is_excluded and self._placing.core.own)

    def _waiting_for(self) -> str | None:
        gossip = self._trunk.gossip
        lacks_model = self._awaits_holder or (gossip is not None and gossip.core.awaits_holder)
        if lacks_model and not (self._outcome and self._outcome.has_trained_member):
            return MODEL_HOLDER
        if self._has_faulty_experts:
            return self._missing_experts()
        if gossip is not None:
            if gossip.finished:
                return self._missing_experts() if self._awaited else COMPLETE
            if self._model.has_tokenizer and self._unhosted:
                return self._missing_experts()
            if self._trainer is not None and self._trainer.waiting_for:
                return self._trainer.waiting_for
            return "another trainer's trunk" if gossip.core.starting else gossip.waiting_for
        if not self._sparing.role.trains or self._peer is None:
            return self._missing_experts() if self._awaited else None
        if self._initial is not None and self._initial.problem:
            return f"the run's initial checkpoint: {self._initial.problem}"
        return self._missing_experts() if self._unhosted else "the trainer to start"

    def _missing_experts(self) -> str:
        assert self._placing is not None
        if self._has_faulty_experts:
            return "members with room for this node's experts, which were found faulty"
        missing = f"{self._unhosted} of {self._experts} experts that have no host"
        if self._awaited:
            missing = f"a host for {self._awaited}"
        if self._returning_s > 0:
            return f"{missing}; their hosts have {self._returning_s:.0f} s to return before backups are used"
        if self._nodes_missing > 0 and not self._awaited:
            return f"{counted(self._nodes_missing, 'more peer')} before starting"
        if self._is_full:
            return f"{missing}; the members are full, so another one must join"
        return f"{missing}; {FORCE_HINT}" if self._awaited else missing

    @property
    def _awaited(self) -> str:
        return self._outcome.awaited if self._outcome is not None else ""

    @property
    def _nodes_missing(self) -> int:
        """The hosts that must still join before the experts are created."""
        if self._unhosted < self._experts or self._context.has_begun():
            return 0
        hosts = sum(map(bool, (self._capacity, *self._capacities.values())))
        return self._spec.nodes_to_start - hosts

    @property
    def _returning_s(self) -> float:
        """The time left in which this node waits for missing experts' hosts, instead of adopting them."""
        if self._placing is None:
            return 0.0
        return max(0.0, self._placing.core.returning_until_s - trio.current_time())

    def detail(self) -> MoeSection:
        return {**self._trunk.local.detail(), "experts": self._experts, **self._experts_detail()}

    def _experts_detail(self) -> MoeSection:
        peer = self._peer
        placing = self._placing
        if peer is None or placing is None:
            return {}
        now_s = trio.current_time()
        core = placing.core
        stats = [expert.stats for expert in peer.server.experts.values()]
        layers = self._trainer.layers if self._trainer and self._trunk.local.learner else ()
        averaging = self._trunk.averaging_detail()
        return {
            **self._parameter_counts(len(peer.server.experts) + placing.snapshots.in_memory),
            "experts_alive": self._experts - self._unhosted,
            "experts_hosted": len(peer.server.hosted),
            "experts_room": self._capacity,
            "experts_created": core.created,
            "experts_adopted": core.adopted,
            "experts_lost": core.lost,
            "experts_given_up": core.gave_way,
            "experts_handed_over": core.handed_over,
            "experts_taken_over": core.taken_over,
            "experts_taken_back": core.taken_back,
            "replicas": sum(map(len, placing.replicas.named.values())),
            "replica_of": len(placing.replicas.core.serving),
            "replica_averages": placing.replicas.core.averages,
            "snapshots_kept": len(placing.kept),
            "snapshots_kept_bytes": placing.snapshots.nbytes,
            "answers_looked_at": placing.spot_checker.looks,
            "hosts_found_false": placing.spot_checker.found,
            "steps_failed": self.steps_failed,
            "experts_missing": sum(layer.experts_missing for layer in layers),
            "gradients_missing": sum(layer.gradients_missing for layer in layers),
            **call_figures(peer),
            "staleness": round(statistics.fmean(s.staleness for s in stats), 2) if stats else None,
            "staleness_max": max((s.staleness_max for s in stats), default=None),
            "stale_refused": sum(s.stale_refused for s in stats),
            **averaging,
            "suspects": [*placing.accusing.suspects(), *averaging["suspects"]],
            "grid": list(self._spec.grid),
            "layers": [grid.layer for grid in self._grids],
            "members": host_rows(peer.dispatch, self._capacities, now_s),
            "table": expert_rows(peer, self._grids, layers, now_s=now_s, clock_s=time.monotonic()),
        }

    def _parameter_counts(self, experts_in_memory: int) -> MoeSection:
        trunk = trunk_parameters(self._model, self._spec)
        expert = expert_parameters(self._model, self._spec)
        own_trunk = trunk if self._sparing.role.trains else 0
        return {
            "parameters": trunk + self._experts * expert,
            "parameters_in_memory": own_trunk + experts_in_memory * expert,
        }

    # --- the model ---

    def parts(self) -> Sequence[Part]:
        experts = self._peer.server.hosted if self._peer is not None else ()
        return (*self._trunk.parts(), *(part_of(expert) for expert in experts))

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the whole model; with `checkpoint`, a whole checkpoint as well."""
        if self._outcome is None:
            raise ExportRefusedError("this node has not started yet")
        exporting = Exporting(
            self._outcome, self._trunk, self._wait_for_sound_hosts, self._missing_experts
        )
        checkpoint = bool(options.get("checkpoint"))
        try:
            return await exporting.write(path, ExportOptions.of(options), checkpoint=checkpoint)
        except* ClosedError as error:
            raise ExportRefusedError("this node has stopped during the export") from error


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    with trio.move_on_after(timeout_s):
        while not condition():  # noqa: ASYNC110 - the view tells nobody
            await trio.sleep(_LOOK_S)
    return condition()
