"""State transfer to a joiner: it fetches its part's state, verifies it, and catches up.

Rules:
  - The state comes from donors: replicas that were present at our admission, and still are.
  - It is loaded once a record commits to its root. Each step's record has the root of the state before it.
  - No record follows a run's last step, so that state is loaded unverified.
  - With no donor left, no peer can resend the state or vouch for it. What a donor signed by sending it is
    then loaded unverified, unless a record has another root. Otherwise the part, and the run, would be lost.
  - Steps committed in the meantime are buffered, all or none, and applied after loading.

| state | ends when |
|---|---|
| fetching | the bytes have arrived; if no donor delivers, they are retried after a delay |
| waiting | a record has the root, or no donor is left |
| loading | final: the driver loads the state and applies the buffered steps |
| given up | final: we must be readmitted at the current step |

Invariant: a joiner never loads a state that contradicts a root that it knows, and never skips a
step after it. Only `_decide` starts a load, and it compares the roots before it considers the two
unverified cases. Steps are buffered in order. If one does not fit, the whole transfer is given up,
because a replica that omitted one update would differ from the others from then on.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, Generic, TypeAlias, TypeVar, assert_never

from murmura.protocols.core import Tick
from murmura.protocols.ids import PeerID

StepT = TypeVar("StepT")

_TRIES: Final = 5
_PAUSE_S: Final = 0.5
_KEPT_STEPS_MAX: Final = 256
_KEPT_BYTES_MAX: Final = 1 << 30
"""The buffer for reduced gradients while loading. A transfer that overflows it starts over."""


# --- events ---


@dataclass(frozen=True, slots=True)
class Fetched:
    """The complete state has arrived, and matches its manifest."""

    now_s: float
    donor: PeerID
    """The sender of the manifest."""
    root: bytes


@dataclass(frozen=True, slots=True)
class FetchBroken:
    """No donor delivered the state."""

    now_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class DonorsLeft:
    """These donors are still present."""

    now_s: float
    donors: Collection[PeerID]


@dataclass(frozen=True, slots=True)
class RootNamed:
    """The step after the fetched state was committed. `root` is empty if no member vouched for that state."""

    now_s: float
    root: bytes


@dataclass(frozen=True, slots=True)
class StepCommitted(Generic[StepT]):
    """A step has to be applied after loading."""

    now_s: float
    step: StepT
    byte_count: int
    on_disk: bool = False


Event: TypeAlias = Tick | Fetched | FetchBroken | DonorsLeft | RootNamed | StepCommitted[StepT]


# --- effects ---


@dataclass(frozen=True, slots=True)
class FetchFrom:
    """Fetch from these; answer Fetched or FetchBroken."""

    donors: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class LoadFetched:
    """Load the fetched state, then apply the steps in `kept` until it is empty."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """This state is no longer available: request readmission."""

    reason: str


Effect: TypeAlias = FetchFrom | LoadFetched | GiveUp


class _Phase(enum.Enum):
    FETCHING = enum.auto()
    WAITING = enum.auto()
    LOADING = enum.auto()
    GIVEN_UP = enum.auto()


class StateFetch(Generic[StepT]):
    """The state transfer for one admission.

    Args:
      donors: replicas of the part when we were admitted.
      last: the fetched state is that of the run's last step.
      kept_bytes_max: the limit on committed steps buffered in memory.
      disk_bytes_max: the same for steps on disk.
    """

    def __init__(
        self,
        donors: Collection[PeerID],
        *,
        last: bool = False,
        kept_bytes_max: int = _KEPT_BYTES_MAX,
        disk_bytes_max: int = 0,
    ) -> None:
        self.kept: deque[StepT] = deque()
        """Committed steps to apply after loading, oldest first; the driver takes them out."""
        self.wake_at_s = math.inf
        self._phase = _Phase.FETCHING
        self._donors = tuple(donors)
        """The donors that are still present."""
        self._last = last
        self._refused: set[PeerID] = set()
        """Donors whose state is not the committed one."""
        self._fetched: Fetched | None = None
        self._root: bytes | None = None
        self._failures = 0
        self._kept_bytes = 0
        self._kept_bytes_max = kept_bytes_max
        self._disk_bytes_left = disk_bytes_max

    @property
    def given_up(self) -> bool:
        """Whether buffering has stopped, so that a loaded state could never catch up."""
        return self._phase is _Phase.GIVEN_UP

    @property
    def waits_for_root(self) -> bool:
        return self._phase is _Phase.WAITING

    def start(self, now_s: float) -> list[Effect]:
        """Start fetching."""
        return self._ask()

    def handle(self, event: Event[StepT]) -> list[Effect]:
        if self._phase is _Phase.GIVEN_UP:
            return []
        match event:
            case Tick():
                return self._ask() if event.now_s >= self.wake_at_s else []
            case Fetched():
                return self._take(event)
            case FetchBroken():
                return self._failed(event.now_s, event.reason)
            case DonorsLeft():
                self._donors = tuple(event.donors)
                return self._decide(event.now_s)
            case RootNamed():
                self._root = event.root
                return self._decide(event.now_s)
            case StepCommitted():
                return self._keep(event)
            case _:
                assert_never(event)

    def _ask(self) -> list[Effect]:
        self.wake_at_s = math.inf
        donors = tuple(p for p in self._donors if p not in self._refused)
        if not donors:
            return self._give_up("no remaining peer can supply it")
        if self._root == b"":
            return self._give_up("a step completed before the preceding state was confirmed")
        return [FetchFrom(donors)]

    def _take(self, fetched: Fetched) -> list[Effect]:
        if self._phase is not _Phase.FETCHING:
            return []
        self._fetched = fetched
        self._phase = _Phase.WAITING
        return self._decide(fetched.now_s)

    def _failed(self, now_s: float, reason: str) -> list[Effect]:
        if self._phase is not _Phase.FETCHING:
            return []
        self._failures += 1
        if self._failures >= _TRIES:
            return self._give_up(reason)
        self.wake_at_s = now_s + _PAUSE_S
        return []

    def _decide(self, now_s: float) -> list[Effect]:
        """Compare what was fetched with what the members committed to."""
        if self._phase is not _Phase.WAITING or self._fetched is None:
            return []
        if self._root:
            return self._load() if self._root == self._fetched.root else self._refuse(now_s)
        if self._last or not self._donors:
            return self._load()
        if self._root is None:
            return []
        return self._give_up("a step completed before the preceding state was confirmed")

    def _load(self) -> list[Effect]:
        self._phase = _Phase.LOADING
        return [LoadFetched()]

    def _refuse(self, now_s: float) -> list[Effect]:
        """Try another donor. Either root may be wrong: the members may have committed to a false one."""
        assert self._fetched is not None
        self._refused.add(self._fetched.donor)
        self._fetched = None
        self._phase = _Phase.FETCHING
        return self._ask()

    def _keep(self, event: StepCommitted[StepT]) -> list[Effect]:
        if event.on_disk:
            self._disk_bytes_left -= event.byte_count
        else:
            self._kept_bytes += event.byte_count
        is_full = self._kept_bytes > self._kept_bytes_max or self._disk_bytes_left < 0
        if len(self.kept) >= _KEPT_STEPS_MAX or (self.kept and is_full):
            return self._give_up("the transfer took more steps than are buffered")
        self.kept.append(event.step)
        return []

    def _give_up(self, reason: str) -> list[Effect]:
        self._phase = _Phase.GIVEN_UP
        self.wake_at_s = math.inf
        self.kept.clear()
        return [GiveUp(reason)]
