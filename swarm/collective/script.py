"""The collective mode for a model that a user's script trains; see `swarm.training.script.thread`."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Final

import trio

from murmura.protocols.collective.planner import first_plan
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.step_sizes import StepSize, step_size_untrusted, step_weight
from murmura.protocols.wire.ports import DirectoryRecord
from murmura.swarm.collective.assembly import parts_around
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.same_lineage import fragments_of
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.tensors.wire import bytes_of
from murmura.swarm.training.script.attached import AttachedLearner
from murmura.swarm.training.script.thread import GroupStatus
from murmura.swarm.whole_model.script import ScriptMode

_HANDOVER_S: Final = 120.0
"""How long a script that has finished waits for other peers to fetch the final model."""
_POLL_S: Final = 0.5
_STATUS_TIMEOUT_S: Final = 8.0


class ScriptCollectiveMode(ScriptMode[Replica, CollectivePeer], CollectiveMode):
    """A collective run whose model a script trains."""

    _step_sizes: Mapping[PeerID, StepSize] = MappingProxyType({})

    def _model_of(self, learner: AttachedLearner) -> Replica:
        spare_bytes = 0 if learner.is_offloaded else None
        replica = Replica(learner, self._spec, folder=self._context.folder, spare_bytes=spare_bytes)
        plan = None
        if self._spec.recipe and learner.trained:  # resumed from the script's own checkpoint
            budget = budget_of(self._run)
            plan = first_plan(budget, min(learner.trained, budget.steps - 1))
        replica.histories = [
            History(hashes=(_initial_hash(replica, index),), plan=plan)
            for index in range(len(replica.fragments))
        ]
        if learner.statistics:
            replica.outer.has_statistics(learner.statistics, learner.layout)
        replica.step = learner.trained
        self._parts = parts_around(replica)
        return replica

    def _records(self, records: Sequence[DirectoryRecord]) -> None:
        super()._records(records)
        sizes = {**self._step_sizes, **{r.peer: step_size_untrusted(r.value) for r in records}}
        self._step_sizes = {peer: size for peer, size in sizes.items() if peer in self._claims}

    def _step_weight(self, peer: PeerID) -> float:
        sizes = {**self._step_sizes, self._context.me: self._attached.step_size}
        return step_weight(sizes[peer], sizes.values()) if peer in sizes else 1.0

    def _members(self) -> Collection[PeerID]:
        return () if self._peer is None else tuple(self._peer.core.state.contacts)

    def stop(self) -> None:
        """Join one last round before the script leaves. `ScriptThread.free` is set afterwards."""
        if self._peer is None:
            self._thread.free.set()
        else:
            self._peer.stop()

    @property
    def group_status(self) -> GroupStatus:
        if self._peer is None:
            return GroupStatus()
        core = self._peer.core
        group = self._peer.last_group
        return GroupStatus(
            peers=len(core.state.contacts),
            steps_to_average=core.planning.steps_to_average,
            shared_with=max(0, len(group) - 1),
            own_steps=max(fragment.trained for fragment in core.state.fragments),
        )

    def _stopped(self) -> None:
        self._thread.free.set()

    async def _finished(self, resources: Resources) -> None:
        """Release the script once the final mean is in its model, so that all peers end the same."""
        await super()._finished(resources)
        if self._spec.recipe and self._peer is not None and self._model is not None:
            # Adopting a fetched state leaves rounding errors in the local parameters.
            await resources.compute.run_own(self._model.take_outer, 0)
            # Peers on standby were not in the last round, and the script is about to exit.
            with trio.move_on_after(_HANDOVER_S):
                for peer in set(self._members()) - set(self._peer.last_group):
                    await self._wait_until_finished(resources.caller, peer)
        self._thread.free.set()

    async def _wait_until_finished(self, caller: Caller, peer: PeerID) -> None:
        """Return when a peer has the final model, has left or does not respond."""
        with suppress(*CALL_FAILURES):
            while peer in self._members():
                fragments = await fragments_of(caller, peer, _STATUS_TIMEOUT_S)
                if any(fragment.version >= self._run.training.steps for fragment in fragments):
                    return
                await trio.sleep(_POLL_S)


def _initial_hash(replica: Replica, fragment: int) -> bytes:
    """Hash a script's initial parameters, because each script initializes its own."""
    initial = replica.fragments.read(replica.outer.parameters, fragment)
    return hashlib.blake2b(bytes_of(initial), digest_size=16).digest()
