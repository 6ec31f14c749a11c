"""The `gossip` mode: sets up the data, partition and neighbours, and reports progress."""

from __future__ import annotations

import dataclasses
import functools
import logging
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import torch
import trio
from torch import Tensor

from murmura.protocols.founding import MODEL_HOLDER
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.shown import counted
from murmura.protocols.status.gossip import GossipSection
from murmura.swarm.gossip.arithmetic import Averaging
from murmura.swarm.gossip.info import MODE, MODEL
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GossipHooks, GossipPeer
from murmura.swarm.inputs.models.classifier import peer_seed
from murmura.swarm.mode import ExportRefusedError, Progress, RunContext
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.task import Evaluation
from murmura.swarm.whole_model.mode import WholeModelMode
from murmura.swarm.whole_model.own_model import OwnModel
from murmura.swarm.whole_model.own_note import OwnNote
from murmura.swarm.whole_model.recovery import may_recover, probe_losses, recover

log = logging.getLogger(__name__)

_COMPLETE: Final = "nothing: all batches are trained; `murmura export PATH` writes the model"


class GossipMode(WholeModelMode[Models, GossipPeer]):
    name = MODE

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self._spec = context.run.settings(GossipSpec)
        self._averaging: Averaging | None = None
        self._rollbacks = 0
        self._own = OwnModel.of(context, MODEL)

    @property
    def _seed(self) -> int:
        run = self._run
        is_shared = run.has_own_data or self._spec.same_start
        return run.seed if is_shared else peer_seed(run.seed, self._context.me)

    async def _open_model(self, learner: Learner, resources: Resources) -> Models:
        resumed = await self._resume(learner, resources)

        def load(tensors: Mapping[str, Tensor], step: int) -> None:
            learner.load(tensors, trained=step)

        await self._begin_from_start(resources, learner.state, load, wanted=not resumed)
        return Models(
            learner,
            self._spec,
            same_data=self._run.data.is_common_text,
            has_subjects=self._run.data.is_streamed,
            has_pairs=self._run.objective.reads_pairs,
            step_share=learner.quota.step_share if learner.quota else 1.0,
        )

    async def _resume(self, learner: Learner, resources: Resources) -> bool:
        """Load the stored model, and return whether training continues from one."""
        best = self._context.checkpoints.best
        compute = resources.compute
        if not (self._local.has_data and may_recover(self._run, best)):
            return await self._own.resume(learner, compute)
        baseline = await compute.run_own(probe_losses, learner)
        if await self._own.resume(learner, compute):
            await compute.run_own(recover, self._run, learner, best, baseline)
        return learner.trained > 0

    def _open_peer(self, resources: Resources, model: Models, *, founds: bool) -> GossipPeer:
        return GossipPeer(
            self._context,
            resources,
            model,
            epoch=self._own.new_epoch(),
            founds=founds,
            averages=self._own.averages,
            hooks=GossipHooks(
                trained=self._trained,
                evaluated=self._evaluated,
                retain=self._local.retain,
                averaged=self._averaged,
                rolled_back=self._rolled_back,
                stepped=functools.partial(self._stepped, resources),
                own_part=(lambda: self.parts()[0]) if model.learner.evaluator else None,
                look=self._presence.look_now,
                left=self._left.set,
                failed=self._stop_if_out_of_memory,
            ),
            run_batch=self._run_batch,
            has_data=self._local.has_data,
            confirmed=self._own.loaded.confirmed,
        )

    def _result(self, model: Models) -> tuple[str, Tensor]:
        if self._peer is not None and (team := self._peer.core.team):
            return team.agreement.root.hex(), model.learner.flat
        return f"after {self._averages} averages", model.learner.flat

    def final_name(self) -> str | None:
        """Without a recipe, each member keeps averaging a model of its own."""
        return self._final_model() if self._peer is not None and self._peer.core.team else None

    async def _stepped(self, resources: Resources) -> None:
        if self._model is not None:
            await self._own.offer(
                self._model.learner,
                self._averages,
                resources.compute,
                confirmed=self._confirmed,
                any_version=bool(self._spec.recipe),
            )

    # --- progress ---

    def _trained(self, trained: TrainedBatch, evaluation: Evaluation | None) -> None:
        self._local.trained(trained)
        if evaluation is not None:
            self._evaluated(evaluation)
        if self._step == self._run.training.steps:
            log.info(
                "all batches are trained: batches=%d accuracy=%s",
                self._run.training.steps,
                f"{evaluation.accuracy:.2f}" if evaluation and evaluation.accuracy else None,
            )

    def _averaged(self, averaging: Averaging) -> None:
        self._averaging = averaging

    def _rolled_back(self) -> None:
        self._rollbacks += 1
        log.warning("the model has diverged: rolled back to the last finite state")

    @property
    def _step(self) -> int | None:
        return self._model.learner.trained if self._model is not None else None

    def _waiting_for(self) -> str | None:
        if self._peer is None:
            return None
        if self._peer.core.finished:
            return self._peer.waiting_for or _COMPLETE
        if self._peer.core.awaits_holder:
            return MODEL_HOLDER
        if self._peer.core.starting:
            return "a neighbour's model to start from"
        if missing := self._peer.core.waits_for_peers:
            return f"{counted(missing, 'more peer')} before starting"
        return self._peer.waiting_for

    def progress(self) -> Progress:
        progress = super().progress()
        peer = self._peer
        if peer is None:
            return progress
        is_waiting = peer.core.waits_for_peers > 0 and not peer.core.awaits_holder
        warnings = (*progress.warnings, *peer.warnings)
        team = peer.core.team
        return dataclasses.replace(
            progress,
            resting=is_waiting or peer.waiting_for is not None,
            warnings=warnings,
            only_follows=bool(team and team.is_late) or (peer.core.starting and not self._step),
            samples_trained=self._local.recent.samples_trained,
        )

    def detail(self) -> GossipSection:
        return {**super().detail(), **self._exchange_detail()}

    def _exchange_detail(self) -> GossipSection:
        peer = self._peer
        models = self._model
        if peer is None or models is None:
            return {}
        now_s = trio.current_time()
        neighbours = list(peer.core.neighbourhood.in_order())
        scales = self._averaging.scales if self._averaging is not None else ()
        return {
            "epoch": peer.core.status.epoch,
            "snapshots": peer.snapshots_taken,
            "started_from": str(peer.started_from) if peer.started_from else None,
            "averages": peer.core.status.averages,
            "pushes_taken": sum(neighbour.sent for _, neighbour in neighbours),
            "models_taken": sum(neighbour.models for _, neighbour in neighbours),
            "models_refused": sum(neighbour.refused for _, neighbour in neighbours),
            "suspects": models.screen.suspects(),
            "rollbacks": self._rollbacks,
            "scale_median": round(statistics.median(scales), 4) if scales else None,
            "scale_max": round(max(scales), 4) if scales else None,
            "scales": {
                slot.name: round(scale, 4)
                for slot, scale in zip(models.table.slots, scales, strict=False)
            },
            "models_held_bytes": models.bytes_held,
            "neighbours_live": len(neighbours),
            "members": [
                {
                    "peer_id": str(who),
                    "role": "trains",
                    "models": neighbour.models,
                    "refused": neighbour.refused,
                    "pushes_taken": neighbour.sent,
                    "last_model_seconds": None
                    if neighbour.heard_s is None
                    else round(now_s - neighbour.heard_s, 1),
                }
                for who, neighbour in neighbours
            ],
        }

    # --- the model ---

    def parts(self) -> Sequence[Part]:
        models = self._model
        note = OwnNote(averages=self._averages, confirmed=self._confirmed)
        return () if models is None else (self._own.part(models.learner, note),)

    @property
    def _confirmed(self) -> bool:
        return self._peer is not None and self._peer.confirmed

    @property
    def _averages(self) -> int:
        return self._peer.core.status.averages if self._peer is not None else 0

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write this peer's model, or the mean of the neighbourhood's."""
        if options.get("best"):
            return await self._write_best(path, options)
        peer = self._peer
        models = self._model
        if peer is None or models is None or not (self._local.has_data or peer.finished):
            raise ExportRefusedError("this node has not started training yet")
        vectors = [await peer.on_model(models.copy)]
        if vectors[0] is None:
            raise ExportRefusedError("this peer's model is currently not finite")
        if options.get("consensus") and not (self._spec.one_model and peer.finished):
            for who, _ in peer.core.neighbourhood.in_order():
                vectors.append(await peer.fetch_newest(who))
        found = [vector for vector in vectors if vector is not None]
        mean = found[0]
        if len(found) > 1:
            mean = await trio.to_thread.run_sync(lambda: torch.stack(found).mean(dim=0))
        model = StoredModel(models.learner.trained, models.tensors_of(mean), {"models": len(found)})
        return await self._write(path, model, options)
