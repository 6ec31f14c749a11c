"""A stage's generation sessions: admission, quotas, cache positions and expiry.

One account may use half of the sessions and half of the cache. Each member that hosts a stage is an
account. All other members share one, because identities are free.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from murmura.protocols.ids import PeerID
from murmura.protocols.staged_inference.calls import IDLE_S, FeedCall, HoldCall, Weights
from murmura.protocols.staged_inference.priority import LINGER_S
from murmura.protocols.wire.replies import ErrorCode

Cache = TypeVar("Cache")

SESSIONS_MAX: Final = 32
_COPIES_MIN: Final = 2


class RefusedError(Exception):
    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.code: ErrorCode = code


@dataclass(slots=True, eq=False)
class Session(Generic[Cache]):
    account: PeerID | None
    weights: Weights
    used_s: float
    length: int = 0
    """Tokens in the cache, including those of a running call."""
    cache_bytes: int = 0
    computing: bool = False
    cache: Cache | None = None
    last: FeedCall | None = None
    """The running call, or the last one in the cache."""
    discarded: int = 0
    """Tokens that this call removes from the cache."""
    fed_s: float = -math.inf

    def continues_with(self, call: FeedCall) -> bool:
        if (last := self.last) is None:
            return call.position == 0
        if call.position == 0:
            return call.revision >= last.revision
        if last.revision and call.revision == last.revision + 1:
            return last.position <= call.position <= self.length
        return (call.revision, call.position) == (last.revision, self.length)


class Sessions(Generic[Cache]):
    """Methods that refuse raise RefusedError and change nothing.

    Args:
      bytes_max: for all caches. Copies of parameters get as much again, but at least two are allowed.
      parameter_bytes: of one copy.
    """

    def __init__(self, *, bytes_max: int, parameter_bytes: int) -> None:
        self.steps: frozenset[int] = frozenset()
        """Steps whose parameters are kept. Replaced, never modified, so other threads may read it."""
        self._bytes_max = bytes_max
        self._copies_max = max(_COPIES_MIN, bytes_max // max(1, parameter_bytes))
        self._open: dict[tuple[PeerID, int], Session[Cache]] = {}

    def __len__(self) -> int:
        return len(self._open)

    @property
    def cache_bytes(self) -> int:
        return sum(session.cache_bytes for session in self._open.values())

    @property
    def uses_untuned(self) -> bool:
        return any(session.weights.untuned for session in self._open.values())

    @property
    def urgent_until_s(self) -> float:
        """Until when an urgent call is running or expected."""
        urgent = (s for s in self._open.values() if s.last and s.last.urgent)
        return max(
            (math.inf if s.computing else s.fed_s + LINGER_S for s in urgent), default=-math.inf
        )

    def hold(
        self,
        now_s: float,
        peer: PeerID,
        call: HoldCall,
        *,
        step: int,
        hosts: bool,
        retained: int | None = None,
    ) -> None:
        """Open or renew a session.

        Args:
          step: of the stage's current parameters.
          hosts: whether the peer hosts a stage.
          retained: an earlier step whose parameters the stage can load.
        """
        old = self._open.get((peer, call.session))
        if old is not None and old.weights == call.weights:
            old.used_s = now_s
            return
        wanted = call.weights.step
        account = peer if hosts else None
        if wanted is not None and wanted < step and wanted not in {*self.steps, retained}:
            raise RefusedError("step-passed", f"the weights of step {wanted} are gone")
        others = [session for session in self._open.values() if session is not old]
        own = sum(session.account == account for session in others)
        if len(others) >= SESSIONS_MAX or own >= SESSIONS_MAX // 2:
            raise RefusedError("busy", "too many answers are in progress")
        if len({wanted, *(session.weights.step for session in others)} - {None}) > self._copies_max:
            raise RefusedError("busy", "too many versions of the weights are in use")
        self._open[peer, call.session] = Session(account, call.weights, now_s)
        self._update_steps()

    def begin(self, peer: PeerID, call: FeedCall, *, step: int, token_bytes: int) -> Session[Cache]:
        """Reserve cache for a call. `finish` must follow."""
        session = self._open.get((peer, call.session))
        if session is None or session.weights != call.weights:
            raise RefusedError("input-gone", "the session has expired")
        if session.computing:
            raise RefusedError("failed", "an earlier call of this session is still running")
        if not session.continues_with(call):
            raise RefusedError("input-gone", f"the cache has {session.length} tokens")
        if (call.weights.step or 0) > step:
            raise RefusedError("step-ahead", f"this stage is still at step {step}")
        length = call.position + call.count
        more = length * token_bytes - session.cache_bytes
        own = sum(s.cache_bytes for s in self._open.values() if s.account == session.account)
        if self.cache_bytes + more > self._bytes_max or own + more > self._bytes_max // 2:
            raise RefusedError(
                "busy", f"no room for {length} tokens (`murmura run --generate-cache-mb`)"
            )
        if call.position == 0:
            session.cache = None
        session.discarded = session.length - call.position if call.position else 0
        session.last = call
        session.length = length
        session.computing = True
        session.cache_bytes += more
        return session

    def finish(self, now_s: float, session: Session[Cache], cache: Cache | None) -> None:
        """End a call. Pass None if it failed: some layers may have cached its tokens."""
        session.used_s = session.fed_s = now_s
        session.computing = False
        session.cache = cache
        if cache is None:
            session.length = session.cache_bytes = 0
            session.last = None

    def release(self, peer: PeerID, session: int) -> None:
        self._open.pop((peer, session), None)
        self._update_steps()

    def expire(self, now_s: float) -> None:
        for key, session in list(self._open.items()):
            if not session.computing and now_s >= session.used_s + IDLE_S:
                self.release(*key)

    def _update_steps(self) -> None:
        steps = (session.weights.step for session in self._open.values())
        self.steps = frozenset(step for step in steps if step is not None)
