"""The `moe` mode: hosts experts, trains the trunk, and reports status.

Each trainer has its own trunk (attention, gates, embedding, head), and a gossip peer averages it
with all others. The trunk trains on its own thread, because it waits for experts, including local ones.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import statistics
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgpack
import trio
from torch import Tensor

from murmura.moe.disk import part_name, part_of
from murmura.moe.errors import BridgeClosedError, TooFewExpertsError
from murmura.moe.export import Export
from murmura.moe.info import MODE, TRUNK
from murmura.moe.measure import experts_in_a_second, rows_per_s
from murmura.moe.model import build_feed_forward, mixtures
from murmura.moe.peer import ExpertPeer, PeerSettings
from murmura.moe.placing import ExpertPlacing
from murmura.moe.server import ROWS_MAX
from murmura.moe.stored import HeldPart, Inventory, store_inventory
from murmura.moe.table import call_figures, expert_rows, host_rows
from murmura.moe.task import MoeTask
from murmura.protocols.founding import MODEL_HOLDER
from murmura.protocols.frames import Limits, number_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.links import RELAYED_FACTOR
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.ports import DirectoryRecord
from murmura.protocols.records import run_key
from murmura.protocols.run import ByteTransformerSpec
from murmura.protocols.run.judging import background_of
from murmura.protocols.state_calls import STATE_SERVICE
from murmura.swarm.calls import Answer, Incoming, Refusal
from murmura.swarm.calls.endpoints import HEADER_BYTES, SHORT, Endpoint
from murmura.swarm.data.errors import DataError
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GOSSIP_SERVICE, GossipHooks, GossipPeer
from murmura.swarm.hosting.compute import ComputeThread, torch_threads
from murmura.swarm.hosting.schedule import learning_rate
from murmura.swarm.learner.learner import Learner
from murmura.swarm.learner.model import TrainedBatch
from murmura.swarm.learner.task import Evaluation
from murmura.swarm.mode import ExportRefusedError, Progress, RunContext
from murmura.swarm.presence import LOOK_UP_EVERY_S, Presence
from murmura.swarm.resources import Resources
from murmura.swarm.state.initial import InitialState, StartMisfitError
from murmura.swarm.state.manifest import MANIFEST_BYTES_MAX
from murmura.swarm.state.part import Part
from murmura.swarm.state.snapshot import Snapshot, expected_specs
from murmura.swarm.state.transfer import Snapshots as StateService
from murmura.swarm.system.readings import total_memory_bytes
from murmura.swarm.whole_model.local_training import LocalTraining
from murmura.swarm.whole_model.out_of_memory import LEAVE_S
from murmura.swarm.whole_model.own_model import OwnModel
from murmura.swarm.whole_model.own_note import OwnNote
from murmura.swarm.whole_model.setup import initial_state, open_device

log = logging.getLogger(__name__)

_BEGIN_S: Final = 60.0
"""The wait for all experts, after which a node trains without the missing ones."""
_LOOK_S: Final = 0.2
_MEMORY_SHARE: Final = 0.25
_MEASURED_S: Final = 0.2
_CAPACITY_MAX: Final = 1 << 20
"""Caps the number of experts that a node claims to have room for."""
_COPIES: Final = 6
"""Vectors of an expert's size in memory: parameters, two of the optimizer, gradient, scratch, snapshot."""
_LIST_BYTES: Final = 4 << 20
"""Limits the list of files of a `[start]` checkpoint."""
_START_HINT: Final = "keep [model], [optimizer], moe.router and moe.scores of the source run"
_COMPLETE: Final = (
    "nothing: all batches are trained; it hosts experts for the others, and "
    "`murmura export PATH` writes the model"
)


class MoeMode:
    """One moe run on this node."""

    name = MODE
    batch_max = ROWS_MAX

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._run = context.run
        self._spec = context.run.settings(MoeSpec)
        self._model = context.run.model.require(ByteTransformerSpec)
        self._grids = self._spec.grids(self._model.layers)
        self._capacity = self._spec.experts_per_node or _capacity(self._model, self._spec)
        if not context.options.host:
            self._capacity = 0
        self._presence = Presence(
            context.host, context.directory, context.run.run_id, MODE, records=self._records
        )
        self._peer: ExpertPeer | None = None
        self._placing: ExpertPlacing | None = None
        self._gossip: GossipPeer | None = None
        self._models: Models | None = None
        self._state: StateService | None = None
        self._initial: InitialState | None = None
        """The checkpoint of a run with `[start]`."""
        self._own = OwnModel.of(context, TRUNK)
        self._device = "cpu"
        self._resources: Resources | None = None
        self._final_trainers = 0
        """How many trainers there were at this node's last step, itself included."""
        self._capacities: dict[PeerID, int] = {}
        self._experts_left = trio.Event()
        self._trunk_left = trio.Event()
        self._local = LocalTraining(context)
        self.steps_failed = 0
        """Times that a training step found too few experts; each was tried again."""
        self._awaits_holder = False
        self._begun = False

    @property
    def limits(self) -> Limits:
        """Answers are rows of experts, their parameters, verdicts, offers, manifests and chunks."""
        rows_bytes = self._run.training.batch * self._model.context * self._model.width * 8
        return Limits(
            header_bytes_max=HEADER_BYTES if self._run.start is None else _LIST_BYTES,
            body_bytes_max=max(
                MANIFEST_BYTES_MAX, rows_bytes, _expert_bytes(self._model, self._spec)
            ),
            tensors_max=2,
        )

    def wire(self) -> Mapping[str, Endpoint]:
        if self._peer is None or self._placing is None or self._state is None:
            return {}
        wire = {
            **self._peer.wire(),
            **self._placing.wire(),
            STATE_SERVICE: Endpoint(self._answer_state, lambda peer: SHORT),
            GOSSIP_SERVICE: Endpoint(self._answer_gossip, self._gossip_limits),
        }
        return self._initial.beside(wire) if self._initial is not None else wire

    # --- running ---

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        founds = await self._context.founding()
        await self._wait_for_a_member()
        await self._store_inventory(None)
        self._resources = resources
        self._device = await resources.compute.run_own(open_device, resources.compute.device)
        if self._capacity and not self._spec.experts_per_node:
            measured = await resources.compute.run_own(
                rows_per_s, self._run, _MEASURED_S, self._device
            )
            if self._context.is_relayed(self._context.me):
                measured /= RELAYED_FACTOR
            self._capacity = min(self._capacity, experts_in_a_second(self._run, measured))
        parts = 1 + sum(map(len, self._grids))
        self._initial = initial_state(self._context, resources, lambda: self._capacities, parts)
        peer = self._peer = self._new_peer(resources)
        peer.dispatch.is_relayed = self._context.is_relayed
        placing = self._placing = self._new_placing(resources, peer)
        self._state = StateService(
            self._find_part, resources.compute, resources.codec, kept=self._find_kept
        )
        peer.watch(self._grids)
        async with trio.open_nursery() as nursery:
            try:
                nursery.start_soon(self._presence.run)
                self._presence.announce(bytes(msgpack.packb({"room": self._capacity})))
                await nursery.start(placing.run)
                await nursery.start(peer.run)
                self._tell_nodes()
                task_status.started()
                self._context.lifecycle.has_state(self.name, "hosting experts")
                nursery.start_soon(self._look_until_begun)
                if self._context.options.train:
                    try:
                        await self._train(resources, peer, founds=founds)
                    except Exception as error:
                        if not await self._stop_if_out_of_memory(error, "loading the model"):
                            raise
                await trio.sleep_forever()
            finally:
                self._gossip = None

    async def _wait_for_a_member(self) -> None:
        """A node without checkpoints would otherwise create the experts of a begun run again."""
        context = self._context
        if not context.has_begun() or self._peer is not None or await context.checkpoints.scan():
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
        spec = self._spec
        run = self._run
        steps = spec.expert_steps

        def rate(version: int) -> float:
            if not steps:
                return spec.expert_rate * run.optimizer.lr
            return spec.expert_rate * learning_rate(run.optimizer, step=version, steps=steps)

        return ExpertPeer(
            me=self._context.me,
            run=run.run_id,
            directory=self._context.directory,
            caller=resources.caller,
            compute=resources.compute,
            unix_s=self._context.unix_s,
            rate=rate,
            settings=PeerSettings.of_run(run, clip_norm=run.optimizer.clip_norm),
            failed=self._host_failed,
            newer=self._newer_generation,
            looked=self._looked,
        )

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
            make=lambda uid: build_feed_forward(self._model, self._spec, uid, self._run.seed),
            optimizer=self._run.optimizer,
            row=(self._model.width,),
            capacity=self._capacity,
            device=self._device,
            left=self._experts_left.set,
            initial=self._initial_expert,
        )

    async def _train(self, resources: Resources, peer: ExpertPeer, *, founds: bool) -> None:
        """Train the trunk, on a thread of its own, once there are experts. Returns if `[start]` does not fit."""
        node_options = self._context.options
        joins = False
        async with ComputeThread(
            "trunk",
            prepare=torch_threads(node_options.threads),
            nice=node_options.nice,
            queue_max=64,
        ) as trunk:
            resources.more.append(trunk)
            if self._models is None or self._begun:
                task = await self._open_task(peer)
                learner = await trunk.run_own(self._new_learner, task, self._local.learner)
                if self._models is None:
                    resumed = await self._own.resume(learner, trunk)
                    try:
                        joins = not resumed and await self._begin_from_start(learner, trunk)
                    except StartMisfitError as error:
                        self._local.stop(f"start: {error}; {_START_HINT}")
                        return
                await self._wait_for_experts(peer)
                self._models = await trunk.run_own(
                    functools.partial(Models, learner, self._spec.averaging(), same_data=True)
                )
                self._local.learner = learner
            self._gossip = GossipPeer(
                self._context,
                Resources(resources.caller, trunk, resources.codec),
                self._models,
                epoch=self._own.new_epoch(),
                founds=founds and not self._begun,
                joins=joins,
                has_data=self._local.has_data,
                averages=self._own.averages,
                hooks=GossipHooks(
                    trained=self._trained,
                    evaluated=self._evaluated,
                    averaged=lambda averaging: None,
                    rolled_back=lambda: log.warning(
                        "the trunk has diverged: rolled back to the last finite state"
                    ),
                    stepped=functools.partial(self._stepped, trunk),
                    own_part=lambda: self.parts()[0],
                    look=self._presence.look_now,
                    left=self._trunk_left.set,
                    failed=self._stop_if_out_of_memory,
                ),
            )
            history = self._context.checkpoints.best.history
            self._gossip.divergence.resume(background_of(self._run, history))
            self._begun = True
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self._gossip.run)
                    self._tell_nodes()
            except* BridgeClosedError:
                log.debug("batch abandoned: training is shutting down")

    async def _stop_if_out_of_memory(self, error: Exception, activity: str = "training") -> bool:
        """Hand over the experts and show why, because a restart would fail again."""
        if not self._local.stop_if_out_of_memory(error, activity):
            return False
        self._trunk_left.set()
        await self.drain(LEAVE_S)
        return True

    async def _open_task(self, peer: ExpertPeer) -> MoeTask:
        """Without the data, wait for the end of the run, to fetch its model."""
        try:
            text = (await self._local.open_task()).text
        except DataError as error:
            self._local.stop(str(error))
            await self._context.ended()
            text = None
        return MoeTask(
            self._run,
            text,
            peer.network,
            failed=self._step_failed,
            overflows=peer.network.overflows,
        )

    async def _begin_from_start(self, learner: Learner, trunk: ComputeThread) -> bool:
        """Load the trunk of the `[start]` checkpoint, if there is one. Raises StartMisfitError."""
        if self._initial is None or self._run.start is None:
            return False
        _, own = await trunk.run_own(learner.snapshot)
        tensors = await self._initial.tensors(expected_specs(own), part=TRUNK)
        self._context.lifecycle.has_state(self.name, "hosting experts")
        trained = self._run.start.step
        await trunk.run_own(functools.partial(learner.load, tensors, trained=trained))
        return True

    async def _stepped(self, trunk: ComputeThread) -> None:
        if self._models is not None:
            await self._own.offer(self._models.learner, self._averages, trunk)
            if self._models.learner.trained >= self._run.training.steps:
                self._final_trainers = self._trainers()

    @property
    def _averages(self) -> int:
        return self._gossip.core.status.averages if self._gossip is not None else 0

    def _new_learner(self, task: MoeTask, before: Learner | None) -> Learner:
        """Build the learner, with the previous one's trunk after a restart. On the trunk's thread."""
        batches = task.batches(0, salt=bytes(self._context.me))
        learner = Learner(self._run, task, batches, seed=self._run.seed, device=self._device)
        if before is not None:
            learner.load(before.hosted.snapshot(), trained=before.trained)
        return learner

    async def _wait_for_experts(self, peer: ExpertPeer) -> None:
        """The first steps need experts; a full grid is better than the first few."""
        with trio.move_on_after(_BEGIN_S):
            while self._alive(peer) < sum(map(len, self._grids)):  # noqa: ASYNC110 - the view tells nobody
                await trio.sleep(_LOOK_S)

    async def _look_until_begun(self) -> None:
        """Look for other nodes every second until all experts are alive."""
        while self._peer is not None and self._alive(self._peer) < sum(map(len, self._grids)):
            self._presence.look_now()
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
        if self._gossip is not None:
            self._gossip.contacts_found(tuple(self._capacities))

    # --- services ---

    async def _answer_state(self, incoming: Incoming) -> Answer:
        assert self._state is not None
        return await self._state.answer(incoming)

    async def _answer_gossip(self, incoming: Incoming) -> Answer:
        if self._gossip is None:
            raise Refusal("busy", "this node is not training yet", 1.0)
        return await self._gossip.answer(incoming)

    def _gossip_limits(self, peer: PeerID) -> Limits:
        if self._gossip is None:
            # The answer is "busy": a trainer that started earlier is not at fault for pushing.
            return dataclasses.replace(self.limits, tensors_max=1)
        return self._gossip.limits

    def _find_part(self, name: str) -> Part | None:
        return self._placing.find_part(name) if self._placing is not None else None

    def _find_kept(self, name: str, version: int) -> Snapshot | None:
        found = self._placing.snapshots.find(name, version) if self._placing is not None else None
        if found is None and self._gossip is not None:
            found = self._gossip.snapshots.find(name, version)
        return found

    # --- leaving ---

    async def drain(self, deadline_s: float) -> None:
        """Stop training, hand over the experts, and withdraw."""
        trainers = max(self._final_trainers, self._trainers())
        with trio.move_on_after(max(1.0, deadline_s - 2.0)):
            if self._gossip is not None:
                self._gossip.drain()
                await self._trunk_left.wait()
            if self._placing is not None:
                self._placing.drain()
                await self._experts_left.wait()
        held = (HeldPart(p.name, p.facts(p.version).epoch, p.version) for p in self.parts())
        await self._store_inventory(Inventory(tuple(held), trainers))
        with trio.move_on_after(2.0):
            await self._presence.withdraw()

    async def _store_inventory(self, inventory: Inventory | None) -> None:
        if inventory is None or self._context.checkpoints.enabled:
            folder = self._context.folder
            await trio.to_thread.run_sync(store_inventory, folder, self._run.run_id, inventory)

    def _trainers(self) -> int:
        """Count this node and the neighbours that have a trunk; 0 if this node does not train."""
        if self._gossip is None:
            return 0
        neighbours = self._gossip.core.neighbourhood.current.values()
        return 1 + sum(bool(n.models or n.sent or n.finished) for n in neighbours)

    # --- status ---

    def _step_failed(self, error: TooFewExpertsError) -> None:
        """Called on the trunk's thread."""
        self.steps_failed += 1

    def _trained(self, trained: TrainedBatch, evaluation: Evaluation | None) -> None:
        self._local.trained(trained)
        if evaluation is not None:
            self._evaluated(evaluation)

    def _evaluated(self, evaluation: Evaluation) -> None:
        self._local.evaluated(evaluation, self._step)

    @property
    def _step(self) -> int | None:
        return self._local.learner.trained if self._local.learner is not None else None

    def _alive(self, peer: ExpertPeer) -> int:
        now_s = trio.current_time()
        return sum(len(peer.view.alive(grid, now_s)) for grid in self._grids)

    def progress(self) -> Progress:
        gossip = self._gossip
        hosted = len(self._peer.server.hosted) if self._peer is not None else 0
        local = self._local.progress(
            gossip.divergence if gossip else None, finished=gossip is not None and gossip.finished
        )
        return dataclasses.replace(
            local,
            in_run=self._peer is not None,
            role=f"{hosted} experts" + (", trains" if gossip is not None else ""),
            step=self._step,
            peers=len(self._capacities) + 1,
            waiting_for=local.waiting_for or self._waiting_for(),
            resting=gossip is None and (not self._context.options.train or self._returning_s > 0),
            warnings=(
                *local.warnings,
                *(gossip.warnings if gossip is not None else ()),
                *(self._placing.losses.warnings if self._placing is not None else ()),
            ),
        )

    def _waiting_for(self) -> str | None:
        if self._awaits_holder or (self._gossip is not None and self._gossip.core.awaits_holder):
            return MODEL_HOLDER
        if self._gossip is not None:
            if self._gossip.finished:
                return _COMPLETE
            return "another trainer's trunk" if self._gossip.core.starting else None
        if not self._context.options.train or self._peer is None:
            return None
        if self._initial is not None and self._initial.problem:
            return f"the run's initial checkpoint: {self._initial.problem}"
        total = sum(map(len, self._grids))
        if (alive := self._alive(self._peer)) == total:
            return "the trainer to start"
        missing = f"{total - alive} of {total} experts that have no host"
        if self._returning_s > 0:
            return f"{missing}; other nodes adopt the missing experts in {self._returning_s:.0f} s"
        return missing

    @property
    def _returning_s(self) -> float:
        """The time left in which this node waits for missing experts' hosts, instead of adopting them."""
        if self._placing is None:
            return 0.0
        return max(0.0, self._placing.core.returning_until_s - trio.current_time())

    def detail(self) -> dict[str, Any]:
        peer = self._peer
        placing = self._placing
        status = self._local.detail() | {"experts": sum(map(len, self._grids))}
        if peer is None or placing is None:
            return status
        now_s = trio.current_time()
        core = placing.core
        stats = [expert.stats for expert in peer.server.experts.values()]
        learner = self._local.learner
        layers = [mixture.stats for mixture in mixtures(learner.hosted.module)] if learner else []
        return status | {
            "experts_alive": self._alive(peer),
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
            "averages": self._averages,
            "suspects": self._models.screen.suspects() if self._models else [],
            "grid": list(self._spec.grid),
            "layers": [grid.layer for grid in self._grids],
            "members": host_rows(peer.dispatch, self._capacities, now_s),
            "table": expert_rows(peer, self._grids, layers, now_s=now_s, clock_s=time.monotonic()),
        }

    # --- the model ---

    def parts(self) -> Sequence[Part]:
        experts = self._peer.server.hosted if self._peer is not None else ()
        note = OwnNote(averages=self._averages)
        trunk = [self._own.part(self._models.learner, note)] if self._models else []
        return (*trunk, *(part_of(expert) for expert in experts))

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the whole model as one file; with `checkpoint`, a whole checkpoint as well."""
        gossip = self._gossip
        models = self._models
        peer = self._peer
        placing = self._placing
        if gossip is None or models is None or peer is None or placing is None:
            raise ExportRefusedError("this node does not train, or has not started yet")
        if not (self._local.has_data or gossip.finished):
            raise ExportRefusedError("this node is still fetching the final model")
        assert self._resources is not None
        export = Export(self._context, self._resources, peer, placing, gossip, models)
        return await export.write(path, checkpoint=bool(options.get("checkpoint")))


def _capacity(model: ByteTransformerSpec, spec: MoeSpec) -> int:
    """Return how many experts a quarter of this machine's memory has room for."""
    memory_bytes = total_memory_bytes()
    return max(1, int(_MEMORY_SHARE * memory_bytes / (_expert_bytes(model, spec) * _COPIES)))


def _expert_bytes(model: ByteTransformerSpec, spec: MoeSpec) -> int:
    """Return a bound on the bytes of an expert's parameters: two matrices, biases, at most eight bytes each."""
    return 2 * model.width * spec.hidden * 8
