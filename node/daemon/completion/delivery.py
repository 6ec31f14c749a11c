"""The member's side of `protocols.member.delivery`."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from murmura.node.daemon.completion.receipts import DELIVERY
from murmura.node.daemon.completion.service import Completion
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import ConfigError
from murmura.node.machine.host.identity import verify_signature
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.modes import info_of
from murmura.node.stored.forecast.memory import check_fits
from murmura.protocols.member.delivery import (
    SERVICE,
    Action,
    DeliveryRecord,
    Receipt,
    Waiting,
    claim,
)
from murmura.protocols.schema import encode
from murmura.protocols.shown import duration
from murmura.protocols.status.services import DeliverySection
from murmura.swarm.runtime.calls import Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import SHORT
from murmura.swarm.runtime.state.final import read_final, revision_of
from murmura.swarm.runtime.state.sealed import read_record, write_sealed

log = logging.getLogger(__name__)

_FILE: Final = "delivery.msgpack"
_LOOK_S: Final = 2.0


class Delivery:
    """Service that records the owner's receipts. With the setting `deliver`, it waits for the last.

    Create it before the services start, since it may keep the node from loading its model.

    Args:
      has_moved_on: whether the owner has begun a later run, and so no longer collects this one.
    """

    name = SERVICE

    def __init__(
        self,
        participation: Participation,
        completion: Completion,
        *,
        patience_s: float,
        has_moved_on: Callable[[], bool],
    ) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._completion = completion
        self._patience_s = patience_s
        self._has_moved_on = has_moved_on
        self._endpoints = participation.run_endpoints(SHORT)
        membership = participation.membership
        self._path = membership.folder / _FILE
        self._record = (
            read_record(DeliveryRecord, self._path, membership.run_id) or DeliveryRecord()
        )
        self._waiting: Waiting | None = None
        self._has_told = False
        self._has_given_up = False
        self._is_wanted_here = False
        self.has_rested = self.is_owed and self._is_stored()
        """This process has started with the finished model only on disk."""
        if self.has_rested:
            self._waiting = Waiting(trio.current_time(), patience_s, is_resting=True)
            self._machine.pausing.rest(self._reason)
            final = read_final(membership.folder, participation.run)
            completion.resting_with = final.sha256 if final else ""
        participation.owner_node = self._record.owner

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self._endpoints.open(DELIVERY.serve(self._answer))
        task_status.started()
        if self.has_rested:
            self._tell_once()
        while self._machine.config.deliver and self._machine.lifecycle.takes_work:
            if self._waiting is None and self.is_owed and self._completion.has_result:
                self._begin_waiting()
            if self._waiting is not None:
                self._restart_if_unfinished()
                await self._follow(self._waiting)
            await trio.sleep(_LOOK_S)
        await trio.sleep_forever()

    async def drain(self, deadline_s: float) -> None:
        if not self._machine.lifecycle.starts_again:
            self._report_end()

    def status(self) -> DeliverySection:
        if not (self._waiting and self.is_owed):
            return {"awaited": None, "final_step": None}
        steps = self._participation.run.training.steps
        return {"awaited": str(self._record.owner), "final_step": steps}

    @property
    def is_owed(self) -> bool:
        """Whether this node is to stay after the end of the run."""
        return self.is_undelivered and not self._has_given_up

    @property
    def is_undelivered(self) -> bool:
        """Whether the owner may lack a model that this node is to deliver."""
        config = self._machine.config
        is_willing = config.deliver and (config.host or config.train)
        return is_willing and self._lacks_receipt and not self._has_moved_on()

    def load_for_export(self) -> None:
        """End the rest until this node's own job has its result."""
        self._is_wanted_here = True

    @property
    def _lacks_receipt(self) -> bool:
        run = self._participation.membership.spec
        return run is not None and self._record.owes(revision_of(run))

    @property
    def owner(self) -> str:
        owner = self._record.owner
        name = self._participation.names.known.get(owner) if owner else None
        return f"{name} (the run's owner)" if name else "the run's owner"

    @property
    def _reason(self) -> str:
        return f"keeping the finished model for {self.owner}"

    def _is_stored(self) -> bool:
        run = self._participation.run
        if self._record.finished != revision_of(run):
            return False
        serves_from_disk = bool(info_of(run.mode).duty)
        return serves_from_disk or read_final(self._path.parent, run) is not None

    def _begin_waiting(self) -> None:
        if self._record.key == self._participation.owner_key():
            self._waiting = Waiting(trio.current_time(), self._patience_s, is_resting=False)
        else:  # the former owner's receipt would be refused
            self._store(replace(self._record, owner=None))

    def _restart_if_unfinished(self) -> None:
        """A damaged final checkpoint means more training, for which the hours and the device hold."""
        machine = self._machine
        if self.has_rested and self._participation.progress().samples_trained:
            self._store(replace(self._record, finished=b""))
            machine.lifecycle.drain_to_restart("to train again", machine.pausing.hand_over_s)

    async def _follow(self, waiting: Waiting) -> None:
        is_needed = self.is_owed and await self._completion.is_needed()
        is_loaded = not self._machine.pausing.is_resting
        is_needed |= (is_loaded or self._is_wanted_here) and not self._completion.has_result
        if not self.is_owed:
            self._report_end()
            self._machine.pausing.wake()
            return
        match waiting.decide(trio.current_time(), is_needed=is_needed):
            case Action.SERVE if not is_loaded:
                self._machine.pausing.wake(at_any_hour=self._move_to_cpu())
            case Action.REST if is_loaded:
                self._rest()
            case Action.GIVE_UP:
                self._has_given_up = True

    def _rest(self) -> None:
        """A model that is not on disk stays in memory."""
        self._store(replace(self._record, finished=revision_of(self._participation.run)))
        if self._is_stored() and not self._participation.checkpoints.unwritten:
            self._machine.pausing.rest(self._reason)
        else:
            self._tell_once()

    def _move_to_cpu(self) -> bool:
        """Return whether the model can be served without the GPU. Stages are placed by device."""
        machine = self._machine
        run = self._participation.run
        config = replace(machine.config, device="cpu")
        if not info_of(run.mode).stages(run):
            with suppress(ConfigError):
                check_fits(run, config)
                machine.config = config
        return machine.config.device == "cpu"

    def _tell_once(self) -> None:
        if self._has_told:
            return
        self._has_told = True
        limit = "until their node connects, or you stop it"
        if self._patience_s < math.inf:
            limit = f"for {duration(self._patience_s)}, in case their node connects"
        log.info(
            "The model has not reached %s. This node stays idle and online %s.",
            self.owner,
            limit,
            extra=DISPLAY,
        )

    def _report_end(self) -> None:
        if self._waiting is None:
            return
        self._waiting = None
        if self._has_moved_on() or self._record.owner is None:
            log.info("The run's owner no longer needs this model.", extra=DISPLAY)
        elif self._lacks_receipt:
            log.warning(
                "%s may lack the model; to deliver it, start this node again when they are back,"
                " or send them what `murmura export PATH` writes",
                self.owner,
            )
        elif self._has_told:
            log.info("The model has reached %s.", self.owner, extra=DISPLAY)

    @DELIVERY.handler
    async def _answer(self, incoming: Incoming, receipt: Receipt) -> None:
        participation = self._participation
        key = participation.owner_key()
        statement = claim(participation.membership.run_id, incoming.peer)
        if key is None or not verify_signature(key, statement, receipt.proof):
            # This node may lack the run, or the amendment that names a new owner.
            raise Refusal("not-here", "this node does not know that owner key")
        owner = None if receipt.has_left else incoming.peer
        received = receipt.revision or self._record.received  # the owner may have two nodes
        self._store(replace(self._record, owner=owner, key=key, received=received))

    def _store(self, record: DeliveryRecord) -> None:
        if record != self._record:
            self._record = record
            self._participation.owner_node = record.owner
            with suppress(OSError):  # after a restart, the node then loads the model first
                write_sealed(self._path, self._participation.membership.run_id, encode(record))
