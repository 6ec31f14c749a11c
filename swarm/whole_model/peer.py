"""The shell that gossip and collective peers share: it feeds a core and executes common effects."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Generic, TypeAlias, TypeVar, assert_never

import trio
from torch import Tensor

from murmura.protocols.core import (
    Blame,
    ContactsFound,
    Core,
    DrainWanted,
    Left,
    LookForContacts,
    Received,
    Send,
)
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.divergence import Divergence
from murmura.protocols.learning.validation import Validation
from murmura.protocols.wire.formats import Format
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import Answer, Incoming, WireTensor
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Response, Rpc
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.task import Evaluation

EventT = TypeVar("EventT")
EffectT = TypeVar("EffectT")
MessageT = TypeVar("MessageT")
RunBatch: TypeAlias = Callable[[Callable[[], Any]], Awaitable[Any]]
CommonEffect: TypeAlias = Send | Blame | LookForContacts | Left


@dataclass(slots=True, kw_only=True)
class Hooks:
    """Callbacks to the mode. Unless stated otherwise, they run on the event loop and do not wait."""

    evaluated: Callable[[Evaluation], None]
    look: Callable[[], None]
    """Requests an early DHT lookup of the members."""
    left: Callable[[], None]
    retain: Callable[[Validation, Tensor], None] = lambda validation, parameters: None
    """Called on the compute thread with the parameters (n,) just evaluated, before they change."""
    failed: Callable[[Exception], Awaitable[bool]] | None = None
    """Called when a job raises; may wait. Returns whether it has dealt with the error."""


class WholeModelPeer(Generic[EventT, EffectT]):
    """The shell of a core. `run_batch` runs a training step; by default on the compute thread."""

    SERVICE: ClassVar[str]
    """The service that carries the mode's messages."""
    encode: Callable[[Any], Any]
    decode_untrusted: Callable[[Any], Any]
    core: Core[EventT, EffectT]
    divergence: Divergence

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        hooks: Hooks,
        *,
        run_batch: RunBatch | None,
    ) -> None:
        self._context = context
        self._caller = resources.caller
        self._compute = resources.compute
        self._codec = resources.codec
        self._run_batch = run_batch or resources.compute.run_own
        self._hooks = hooks
        self._driver: Driver[Any] = Driver(
            handle=self._dispatch, wake_at_s=lambda: self.core.wake_at_s
        )
        self._nursery: trio.Nursery | None = None
        self._questions: dict[tuple[object, float], Rpc[Any, Any]] = {}
        """The variants of `_rpc`, by the types of the reply and the least rate."""

    @cached_property
    def _rpc(self) -> Rpc[Any, Any]:
        """Built on first use, because a subclass may set its codec on the instance."""
        messages = Format(self.decode_untrusted, self.encode)
        return Rpc(self.SERVICE, messages, messages)

    # --- what a mode adds ---

    @property
    def finished(self) -> bool:
        raise NotImplementedError

    def wire(self) -> dict[str, Endpoint]:
        raise NotImplementedError

    def _perform(self, effect: EffectT) -> None:
        """Execute an effect, with `_perform_common` for those of all cores."""
        raise NotImplementedError

    def _counts_on(self, peer: PeerID) -> bool:
        """Tell whether a peer is a member, to which the guard allows more resources."""
        raise NotImplementedError

    async def _open(self, nursery: trio.Nursery) -> None:
        """Start what is needed before the core."""

    # --- running ---

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Take part until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._context.guard.counts_on = self._counts_on
            await self._open(nursery)
            for effect in self.core.start(trio.current_time()):
                self._perform(effect)
            task_status.started()
            await self._driver.run()

    def contacts_found(self, peers: tuple[PeerID, ...]) -> None:
        """Update the run's members, as listed in the DHT."""
        self._driver.feed(ContactsFound(trio.current_time(), peers))

    def drain(self) -> None:
        """Notify the members and finish what is in flight. `hooks.left` is called afterwards."""
        self._driver.feed(DrainWanted(trio.current_time()))

    async def on_model(self, fn: Callable[..., Any], *args: Any) -> Any:
        """Call a function on the compute thread, between two jobs."""
        return await self._compute.run_own(fn, *args)

    def _dispatch(self, event: EventT) -> None:
        for effect in self.core.handle(event):
            self._perform(effect)

    def _perform_common(self, effect: CommonEffect) -> None:
        match effect:
            case Send(peer, message):
                self._rpc.tell(self._caller, peer, message)
            case Blame(peer, reason):
                self._context.guard.fault(peer, RemoteProtocolError(reason, peer))
            case LookForContacts():
                self._hooks.look()
            case Left():
                self._hooks.left()
            case _:
                assert_never(effect)

    def _start(self, fn: Callable[..., Awaitable[Any]], *args: Any) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._run_job, fn, *args)

    async def _run_job(self, fn: Callable[..., Awaitable[Any]], *args: Any) -> None:
        try:
            await fn(*args)
        except Exception as error:
            if self._hooks.failed is None or not await self._hooks.failed(error):
                raise

    # --- members ---

    def _heard(self, incoming: Incoming, message: Any) -> Answer:
        """Give the core a one-way message."""
        self._driver.feed(Received(trio.current_time(), incoming.peer, message))
        return Answer()

    async def _ask(
        self,
        peer: PeerID,
        message: Any,
        kind: type[MessageT] | tuple[type[MessageT], ...],
        tensors: Sequence[WireTensor] = (),
        *,
        deadline_s: float,
        rate_min: float = math.inf,
    ) -> MessageT:
        """Return a member's answer. Raises CALL_FAILURES."""
        if (rpc := self._questions.get((kind, rate_min))) is None:
            kinds = kind if isinstance(kind, tuple) else (kind,)
            rpc = replace(self._rpc, reply=self._rpc.reply.only(*kinds), rate_min=rate_min)
            self._questions[kind, rate_min] = rpc
        response: Response[MessageT] = await rpc.exchange(
            self._caller, peer, message, tensors, timeout_s=deadline_s
        )
        return response.message
