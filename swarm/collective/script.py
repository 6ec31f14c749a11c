"""Outer steps for a model that somebody's own script trains, see `swarm.learner.script`."""

from __future__ import annotations

import hashlib
from typing import Any

from murmura.swarm.collective.holder import History, Holder
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.learner.script import Company
from murmura.swarm.resources import Resources
from murmura.swarm.tensors.wire import bytes_of
from murmura.swarm.whole_model.script import ScriptMode


class ScriptCollectiveMode(ScriptMode[Holder, CollectivePeer], CollectiveMode):
    """A collective run whose model a script trains."""

    def _model_of(self, learner: Any) -> Holder:
        holder = Holder(learner, self._spec)
        holder.histories = [
            History(lines=(_line_of(holder, index),)) for index in range(len(holder.fragments))
        ]
        if self._learner.statistics:
            holder.outer.has_statistics(self._learner.statistics, self._learner.layout)
        holder.step = self._learner.trained
        return holder

    def stop(self) -> None:
        """Be in a last average before the script leaves; `ScriptThread.free` is set when that is over."""
        if self._peer is None:
            self._thread.free.set()
        else:
            self._peer.stop()

    @property
    def company(self) -> Company:
        if self._peer is None:
            return Company()
        core, group = self._peer.core, self._peer.last_group
        return Company(
            friends=len(core.contacts),
            steps_to_average=core.steps_to_average,
            shared_with=max(0, len(group) - 1),
            own_steps=max(fragment.trained for fragment in core.fragments),
        )

    def _stopped(self) -> None:
        self._thread.free.set()

    async def _finished(self, resources: Resources) -> None:
        """The script goes on when the last average is in its model, so that all end with the same one."""
        await super()._finished(resources)
        self._thread.free.set()


def _line_of(holder: Holder, fragment: int) -> bytes:
    """Name what a script begins with: scripts draw their initial parameters by themselves, so that two differ."""
    initial = holder.fragments.gather(holder.outer.parameters, fragment)
    return hashlib.blake2b(bytes_of(initial), digest_size=16).digest()
