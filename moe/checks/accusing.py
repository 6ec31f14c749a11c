"""Exchanges accusations with the members, and reports them: the shell of `checks.accusations`."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

import trio

from murmura.moe.calls.rpcs import ACCUSE
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.checks.accusations import Accusations, Accuse
from murmura.protocols.moe.membership import Membership
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.shown import counted, listed
from murmura.protocols.status.mode import SuspectRow
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import Caller, Incoming

log = logging.getLogger(__name__)

_REPEAT_S: Final = 5.0
_REASON: Final = "its experts return wrong results"


class Accusing:
    """`exclude` is called with each host that two members accuse, and the end of its exclusion."""

    def __init__(
        self,
        context: RunContext,
        caller: Caller,
        membership: Membership,
        exclude: Callable[[PeerID, float], None],
    ) -> None:
        self._context = context
        self._caller = caller
        self._membership = membership
        self._exclude = exclude
        self._pause = trio.CancelScope()
        self.core = Accusations(context.me)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                self._update()
                if (own := self.core.own(trio.current_time())).accusations:
                    members = sorted(self._membership.capacities)
                    nursery.start_soon(ACCUSE.ask_all, self._caller, members, own)
                with trio.CancelScope() as self._pause:
                    await trio.sleep(_REPEAT_S)

    def accuse(self, host: PeerID, uid: ExpertUID) -> None:
        log.warning("accusing a host of wrong results: expert=%s peer=%s", uid, host)
        self.core.accuse(host, uid, trio.current_time())
        self._pause.cancel()

    @ACCUSE.handler
    async def answer(self, incoming: Incoming, message: Accuse) -> None:
        """Raises RemoteProtocolError."""
        if incoming.peer in self._membership.capacities:
            self.core.hear_untrusted(incoming.peer, message, trio.current_time())
            self._update()

    def _update(self) -> None:
        new = self.core.update(self._membership.capacities, trio.current_time())
        for host, until_s in new.items():
            if host == self._context.me:
                log.error("two members have found that this node's experts return wrong results")
            else:
                log.warning("adopting the experts of a faulty host: peer=%s", host)
            self._exclude(host, until_s)

    # --- status ---

    @property
    def has_open_dispute(self) -> bool:
        return bool(self.core.unconfirmed(self._membership.capacities))

    def suspects(self) -> list[SuspectRow]:
        """Return the rows of the hosts that this node, or two others, have found faulty."""
        core = self.core
        own = filter(core.is_accused_here, core.unconfirmed(self._membership.capacities))
        effects = dict.fromkeys(own, "this node drops its gradients, and awaits a second accuser")
        effects |= {host: self._term(host) for host in core.excluded if host != self._context.me}
        return [
            {"peer_id": str(host), "reason": _REASON, "effect": effect}
            for host, effect in effects.items()
        ]

    def warnings(self) -> list[str]:
        me = self._context.me
        warnings = [
            f"{listed([self._name(peer) for peer in self.core.accusers(host)])} reported wrong results"
            f" from the experts of {self._name(host)}; this is unconfirmed, so either may be faulty"
            for host in self.core.unconfirmed(self._membership.capacities)
        ]
        if me in self.core.excluded:
            warnings.append(
                f"two members found that this node's experts return wrong results, so {self._term(me)};"
                " test its device and memory"
            )
        return warnings

    def _term(self, host: PeerID) -> str:
        minutes = max(1, math.ceil((self.core.excluded[host] - trio.current_time()) / 60))
        return f"it may host none for {counted(minutes, 'minute')}"

    def _name(self, peer: PeerID) -> str:
        return "this node" if peer == self._context.me else self._context.name_of(peer)
