"""Checks that a host's outputs and gradients match its experts' states.

- A spot check compares a trainer's sampled responses with the backups before and after them. A node
  without samples, as one that does not train, sends a probe instead.
- An audit fetches the host's current state before and after a few calls, so that training explains
  little or no difference. It follows a spot check that did not pass, an oversized gradient, or another
  member's accusation.

`protocols.moe.checks` decides what follows. A host that corrupts the state itself, and responds
consistently with it, is not detected.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Protocol, TypeAlias

import trio
from torch import Tensor

from murmura.moe.calls.peer import ExpertPeer
from murmura.moe.calls.samples import Drawn, Sample, Samples, Source
from murmura.moe.calls.server import Expert
from murmura.moe.checks.accusing import Accusing
from murmura.moe.checks.probes import Prober
from murmura.moe.checks.recompute import judge
from murmura.moe.storage.disk import Held, part_name, tensors_of
from murmura.moe.storage.snapshots import ExpertSnapshots
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.checks.standing import CHECK_PAUSE_S, STRIKES, Cause, Standing, Verdict
from murmura.protocols.moe.placement import TICK_S, Placement
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.runtime.calls import CALL_FAILURES
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.transfer import Fetch, FetchError

log = logging.getLogger(__name__)

_SHARE: Final = 0.01
"""Fraction of the compute thread's time for checking each host, and again for checking each expert."""
_AUDITS_MAX: Final = 2
"""Each holds two states of an expert in memory."""
_AUDIT_CHECKS_MAX: Final = 2 * STRIKES

State: TypeAlias = Mapping[str, Tensor]


class Keeper(Protocol):
    """What the checks need of `moe.placement.placing`."""

    core: Placement
    snapshots: ExpertSnapshots
    accusing: Accusing
    expected: dict[str, TensorSpec]

    def build(self, uid: ExpertUID, generation: int, state: State | None) -> Expert: ...


class SpotChecker:
    """Checks the hosts of other nodes' experts, whose rows have `width` values."""

    def __init__(
        self, keeper: Keeper, peer: ExpertPeer, resources: Resources, probe: Prober, width: int
    ) -> None:
        self.looks = 0
        self.found = 0
        """Number of accusations. A host counts each time it is caught."""
        self._keeper = keeper
        self._peer = peer
        self._resources = resources
        self._probe = probe
        self._accusations = keeper.accusing.core
        self.standing = Standing(keeper.core.snapshot_every_s)
        self.samples = Samples(width, is_kept=self._is_kept, is_faulty=self._accusations.is_faulty)
        self._due_s: dict[PeerID | ExpertUID, float] = {}
        """Experts have their own turns, or the first of a host's backups would take every check."""
        self._check_s = 0.0
        """The computing time of the last check."""
        self._doubts: dict[tuple[PeerID, Cause], ExpertUID] = {}
        self._audited: set[PeerID] = set()

    async def run(self) -> None:
        """Start the audits that are due, until cancelled."""
        membership = self._keeper.core.membership
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(TICK_S)
                now_s = trio.current_time()
                self.standing.expire(membership.capacities, now_s)
                self._due_s = {key: at_s for key, at_s in self._due_s.items() if at_s > now_s}
                while self.samples.oversized:
                    host, uid = self.samples.oversized.popitem()
                    self._doubts[host, "oversized"] = uid
                for host, uid in self._accusations.to_audit(membership.up).items():
                    self._doubts[host, "accused"] = uid
                for host, cause in list(self._doubts):
                    if source := self._start_audit(host, cause):
                        nursery.start_soon(self._audit, source)

    # --- spot checks ---

    async def renewed(
        self, uid: ExpertUID, before: Held, stored_s: float, drawn: Sequence[Drawn]
    ) -> None:
        """Check the responses since the backup `before`, and keep it as the fallback if it is sound."""
        snapshots = self._keeper.snapshots
        host = before.offer.host
        source = Source(uid, host, before.offer.epoch)
        after = snapshots.held(uid)
        is_due = (
            host not in self._due_s or uid not in self._due_s or self.standing.has_strikes(host)
        )
        if after and is_due and self._is_kept(source) and self._may_check(source):
            await self._spot_check(source, (before, after), drawn)
        if self.standing.trusts_backup(
            host,
            stored_s=stored_s,
            now_s=trio.current_time(),
            is_accused=bool(self._accusations.accusers(host)),
        ):
            snapshots.fallbacks[uid] = before

    async def _spot_check(
        self, source: Source, backups: Sequence[Held], drawn: Sequence[Drawn]
    ) -> None:
        self._due_s[source.host] = self._next_turn_s(len(self._keeper.core.membership.capacities))
        self._due_s[source.uid] = self._next_turn_s(len(self._keeper.snapshots.kept))
        try:
            drawn = drawn or await self._probed(source, may_train=False)
        except CALL_FAILURES as error:
            log.debug("spot check abandoned: expert=%s reason=%s", source.uid, error)
            return
        states = [
            await self._resources.codec.run_own(tensors_of, held.snapshot, self._keeper.expected)
            for held in backups
        ]
        verdict = await self._check(source, states, drawn)
        if verdict is Verdict.WRONG:
            self._doubts[source.host, "wrong"] = source.uid
        elif verdict is Verdict.UNCLEAR:
            self._doubts[source.host, "unclear"] = source.uid

    def _next_turn_s(self, turns: int) -> float:
        return trio.current_time() + max(CHECK_PAUSE_S, turns * self._check_s / _SHARE)

    def _is_kept(self, source: Source) -> bool:
        kept = self._keeper.snapshots.kept.get(source.uid)
        return kept is not None and (kept.host, kept.epoch) == (source.host, source.generation)

    # --- audits ---

    def _start_audit(self, host: PeerID, cause: Cause) -> Source | None:
        if host in self._audited or len(self._audited) >= _AUDITS_MAX:
            return None
        doubted = self._doubts.pop((host, cause))
        now_s = trio.current_time()
        if not self.standing.start_audit(host, cause, now_s):
            return None
        # The doubted expert comes first, but it may have moved to another host.
        for uid in sorted(self._keeper.core.uids, key=lambda uid: uid != doubted):
            for record in self._peer.view.hosts(uid, now_s):
                source = Source(uid, host, record.epoch)
                if record.peer == host and self._may_check(source):
                    self._audited.add(host)
                    return source
        return None

    async def _audit(self, source: Source) -> None:
        """Probes are quick, but a host can recognize them, so a suspect's real responses count too."""
        host = source.host
        log.info("auditing a host: expert=%s peer=%s", source.uid, host)
        try:
            await self._check_repeatedly(source, self._probed)
            if self.standing.has_strikes(host) or self._accusations.accusers(host):
                await self._check_repeatedly(source, self._watched)
        except (FetchError, *CALL_FAILURES) as error:
            log.info("audit abandoned: expert=%s peer=%s reason=%s", source.uid, host, error)
        finally:
            self._audited.remove(host)

    async def _check_repeatedly(
        self, source: Source, draw: Callable[[Source], Awaitable[Sequence[Drawn]]]
    ) -> None:
        """Stop at the first check that passes. Raises FetchError, or one of CALL_FAILURES."""
        if not self._may_check(source):
            return
        before = await self._fetch(source)
        for _ in range(_AUDIT_CHECKS_MAX):
            if not (self._may_check(source) and (drawn := await draw(source))):
                return
            after = await self._fetch(source)
            if await self._check(source, (before, after), drawn) in (None, Verdict.RIGHT):
                return
            before = after

    async def _fetch(self, source: Source) -> State:
        resources = self._resources
        part = part_name(source.uid)
        expected = self._keeper.expected
        fetch = Fetch(resources.caller, resources.codec, expected, part=part, version=None)
        return (await fetch.run([source.host])).tensors

    async def _probed(self, source: Source, *, may_train: bool = True) -> list[Drawn]:
        now_s = trio.current_time()
        samples = await self._probe(source, may_train=may_train)
        return [Drawn(sample, now_s, sample) for sample in samples]

    async def _watched(self, source: Source) -> list[Drawn]:
        """Return the responses of this node's next step, if it trains."""
        self.samples.take(source)
        self.samples.watched.add(source)
        with trio.move_on_after(max(CHECK_PAUSE_S, self._keeper.core.snapshot_every_s)):
            while self._may_check(source) and not self.samples.has_gradient(source):  # noqa: ASYNC110 - another thread adds it
                await trio.sleep(TICK_S)
        self.samples.watched.remove(source)
        return self.samples.take(source)

    # --- both ---

    def _may_check(self, source: Source) -> bool:
        """The states of another generation prove nothing, and a final model is not rolled back."""
        is_replaced = self._peer.view.overtaken(source.uid, source.generation, trio.current_time())
        is_settled = self._accusations.is_faulty(source.host)
        return not (is_replaced or is_settled or self._peer.server.is_final)

    async def _check(
        self, source: Source, states: Sequence[State], drawn: Sequence[Drawn]
    ) -> Verdict | None:
        """Record and return the verdict, if there is one."""
        samples = [each.last for each in drawn] + [each.secret for each in drawn if each.count > 1]
        verdicts = await self._resources.compute.run_own(self._judge, source, states, samples)
        if not verdicts or not self._may_check(source):
            return None
        self.looks += 1
        # A secret sample is often too far from both states to pass.
        verdict = Verdict.WRONG if Verdict.WRONG in verdicts else max(verdicts[: len(drawn)])
        if verdict is Verdict.WRONG:
            log.warning("an expert failed a check: expert=%s peer=%s", source.uid, source.host)
        for each in drawn if verdict is Verdict.RIGHT else ():
            is_backward = each.last.grad_y is not None
            self.standing.was_right(source.host, each.last_s, is_backward=is_backward)
        if self.standing.record(source.host, verdict, trio.current_time()):
            self.found += 1
            self._keeper.accusing.accuse(source.host, source.uid)
        return verdict

    def _judge(
        self, source: Source, states: Sequence[State], samples: Sequence[Sample]
    ) -> list[Verdict]:
        """On the compute thread. Returns nothing if the device has no room for another expert."""
        began_s = time.monotonic()
        try:
            expert = self._keeper.build(source.uid, source.generation, None)
            return judge(expert.hosted, states, samples)
        except RuntimeError as error:
            if not is_device_full(error):
                raise
            return []
        finally:
            self._check_s = time.monotonic() - began_s
