"""Counts the work that the training protocol accepts from each member. No clock and no I/O.

A node counts what it sees, and fills the gaps from other members' reports. Three rules apply:

- What a member reports about itself never changes its accepted total.
- Reports cannot lower that total, or raise it beyond what the run's progress allows.
- Every total has a position in the run, so work that is both seen and reported counts once.

The totals describe the lineage that this node is on. Reports must come from the same lineage.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.report import (
    REPORTED_MAX,
    ContributionsReport,
    Entry,
    Samples,
)
from murmura.protocols.member.contributions.totals import Point, Points, Totals
from murmura.protocols.member.names import name_problem
from murmura.protocols.schema import Natural, Size

ENTRIES_MAX: Final = 1024
_RECENT_MAX: Final = 64
_ROUNDING: Final = 1e-3

Stepping: TypeAlias = Literal["shared", "parallel", "independent"]
"""Members divide each step's batch; or each trains a batch per step; or each counts its own steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """What the run file implies for the accounting."""

    me: PeerID
    stepping: Stepping
    batch: int
    steps: int
    phase: int = 0
    first_step: int = 0
    """The number of the amendment in force, and the step at which the run last started or restarted."""
    origin: int | None = None
    """The amendment that restarted it, if not `phase`. Under later ones, members keep their own step."""
    stages: int = 0
    """In a pipeline, each stage's hosts share an equal part of a step's credit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerState:
    """What survives a restart."""

    entries: Annotated[tuple[Entry, ...], Size(0, ENTRIES_MAX)] = ()
    own_samples: Samples = 0.0
    own_step: Natural = 0
    phase: Natural = 0
    step: Natural = 0
    rewound_steps: Natural = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerHistory:
    """Earlier totals. They are stored apart, because earlier releases refuse unknown keys."""

    phase: Natural = 0
    own: Points = ()
    accepted: Annotated[dict[PeerID, Points], Size(0, ENTRIES_MAX)] = field(default_factory=dict)


class Ledger:
    """Ignores all work until it is opened."""

    def __init__(self) -> None:
        self._terms: Terms | None = None
        self._entries: dict[PeerID, Entry] = {}
        self._recent: dict[PeerID, deque[tuple[tuple[int, int], float]]] = {}
        """The newest credits, each with the position after which its work began."""
        self._models: dict[PeerID, tuple[int, int]] = {}
        self._own_samples = 0.0
        self._own_step = self._step = self._rewound_steps = 0
        self._totals: dict[PeerID, Totals] = defaultdict(Totals)
        self._own_totals = Totals()
        self._claims_dropped: set[PeerID] = set()
        """Members whose unconfirmed work may have been discarded. Any report can restore it."""
        self.switches = 0
        self.on_switch: Callable[[], None] = lambda: None

    @property
    def is_open(self) -> bool:
        return self._terms is not None

    @property
    def terms(self) -> Terms:
        assert self._terms is not None
        return self._terms

    def open(self, terms: Terms, state: LedgerState, history: LedgerHistory | None = None) -> None:
        """Resume from a stored state. Work that a rewind has discarded stays credited."""
        self._terms = terms
        self._entries = {entry.peer: entry for entry in state.entries}
        self._own_samples = state.own_samples
        self._own_step = state.own_step
        self._step = state.step
        self._rewound_steps = state.rewound_steps
        origin = terms.phase if terms.origin is None else terms.origin
        is_restart = not origin <= state.phase <= terms.phase
        if is_restart:
            self._rewound_steps += max(0, state.step - terms.first_step)
            self._step = self._own_step = terms.first_step
            for entry in state.entries:
                self._update(entry.peer, joined=min(entry.joined, terms.first_step))
        else:
            for entry in state.entries:
                if entry.phase == state.phase:
                    self._update(entry.peer, phase=terms.phase)
        if history is None or is_restart or history.phase != state.phase:
            history = LedgerHistory()
        self._own_totals = Totals(history.own)
        self._own_totals.reset(Point(0 if is_restart else self._own_step, self._own_samples))
        for peer, entry in self._entries.items():
            self._totals[peer] = Totals(history.accepted.get(peer, ()))
            self._totals[peer].reset(Point(self._step_in_phase(entry), entry.samples))

    def history(self) -> LedgerHistory:
        accepted = {peer: totals.points() for peer, totals in self._totals.items()}
        return LedgerHistory(
            phase=self.terms.phase, own=self._own_totals.points(), accepted=accepted
        )

    def state(self) -> LedgerState:
        return LedgerState(
            entries=self.entries(),
            own_samples=self._own_samples,
            own_step=self._own_step,
            phase=self.terms.phase,
            step=self._step,
            rewound_steps=self._rewound_steps,
        )

    def entries(self) -> tuple[Entry, ...]:
        """Return the table, largest contribution first."""
        claims = {peer: entry.unconfirmed for peer, entry in self._entries.items()}
        if not claims:
            return ()
        if own := self._entries.get(self.terms.me):
            claims[own.peer] = max(0.0, self._own_samples - own.samples)
        table = [replace(self._entries[p], unconfirmed=n) for p, n in self._fit(claims).items()]
        return tuple(sorted(table, key=lambda e: (-e.samples, -e.unconfirmed, e.peer)))

    # --- what this node sees ---

    def advance(self, step: int) -> None:
        """Note the run's progress, which bounds what reports may add."""
        self._step = max(self._step, step)

    def switch_lineage(self, *, parted_at: int, step: int) -> None:
        """Remove the work that was discarded by adopting a state of another lineage.

        Reports from that lineage then supply its work. Call this once the mode reports `step`.

        Args:
          parted_at: the last step that both lineages share, or a lower one.
          step: the step of the adopted state.
        """
        if not self.is_open:
            return
        self._step = step
        parted_at = min(parted_at, step)
        own = self._own_totals.at(parted_at)
        self._own_totals.reset(own)
        self._own_samples = own.samples
        self._own_step = min(self._own_step, parted_at)
        for peer, entry in list(self._entries.items()):
            if self._step_in_phase(entry) > parted_at:
                kept = self._total_at(peer, parted_at)
                self._totals[peer].reset(kept)
                self._update(peer, samples=kept.samples, step=kept.step)
            self._update(peer, unconfirmed=0.0)
            if entry.joined > parted_at and not self._entries[peer].samples:
                del self._entries[peer]
                self._totals.pop(peer, None)
        self._claims_dropped = set(self._entries)
        self._recent.clear()
        self.switches += 1
        self.on_switch()

    def _total_at(self, peer: PeerID, step: int) -> Point:
        """A rollback may reach back before this node joined, and its other witnesses may be gone."""
        terms = self.terms
        totals = self._totals[peer]
        return (
            totals.at_least(step, terms.batch / terms.stages) if terms.stages else totals.at(step)
        )

    def rename(self, names: Mapping[PeerID, str]) -> None:
        """Take the names that members have given themselves."""
        for peer, name in names.items():
            if name and peer in self._entries and not name_problem(name):
                self._entries[peer] = replace(self._entries[peer], name=name)

    def accept(self, step: int, samples: Mapping[PeerID, float]) -> None:
        """Credit the work that a group has agreed on at `step`. `samples` lists the whole group."""
        if not self.is_open:
            return
        terms = self.terms
        if terms.stepping != "shared":
            step = min(step, terms.steps)
        self.advance(step)
        for peer, count in samples.items():
            if not self._admit(peer, step):
                continue
            if terms.stepping != "shared":
                count = min(count, (step - self._counted_until(peer)) * terms.batch)
            if peer == terms.me and step > self._own_step:
                self._own_samples = self._own_samples + max(0, count)
                self._own_step = step
                self._own_totals.add(step, max(0, count))
            if samples.keys() != {terms.me}:
                self._credit(peer, step - 1, step, count)

    def accept_model(self, peer: PeerID, epoch: int, step: int) -> None:
        """Credit the steps between a neighbour's model, now averaged in, and its previous one.

        The first model of an epoch earns nothing, because it may be a copy of another member's.
        """
        if not self.is_open or not self._admit(peer, step := min(step, self.terms.steps)):
            return
        last_epoch, last_step = self._models.get(peer, (None, 0))
        self._models[peer] = epoch, step
        if epoch == last_epoch:
            since = max(last_step, self._counted_until(peer))
            self._credit(peer, since, step, (step - since) * self.terms.batch)

    def _counted_until(self, peer: PeerID) -> int:
        return max(self.terms.first_step, self._step_in_phase(self._entries[peer]))

    def _step_in_phase(self, entry: Entry) -> int:
        return entry.step if entry.phase == self.terms.phase else 0

    def _credit(self, peer: PeerID, since: int, step: int, samples: float) -> None:
        entry = self._entries[peer]
        phase = self.terms.phase
        if samples > 0 and (phase, step) > entry.position:
            self._update(peer, samples=entry.samples + samples, phase=phase, step=step)
            self._totals[peer].add(step, samples)
            recent = self._recent.setdefault(peer, deque(maxlen=_RECENT_MAX))
            recent.append(((phase, since), samples))

    def _admit(self, peer: PeerID, step: int, limit: int = ENTRIES_MAX) -> bool:
        if peer not in self._entries and len(self._entries) < limit:
            self._entries[peer] = Entry(peer=peer, joined=step)
        return peer in self._entries

    def _update(self, peer: PeerID, **changes: Any) -> None:
        self._entries[peer] = replace(self._entries[peer], **changes)

    # --- what others report ---

    def merge_untrusted(self, reports: Mapping[PeerID, ContributionsReport]) -> None:
        """Fill in the work that this node has missed."""
        higher: dict[PeerID, list[Entry]] = defaultdict(list)
        claims: list[Entry] = []
        for sender, report in reports.items():
            for entry in report.entries:
                # Reports cannot fill the table and so exclude members that this node sees.
                if self._is_ahead(entry) or not self._admit(entry.peer, entry.joined, REPORTED_MAX):
                    continue
                self._merge_details(entry)
                current = self._brought_forward(entry)
                if entry.peer == sender:
                    claims.append(current)
                elif self._gain(current) > _ROUNDING:
                    higher[entry.peer].append(current)
        chosen = {peer: min(found, key=self._gain) for peer, found in higher.items()}
        for peer, gain in self._fit({p: self._gain(e) for p, e in chosen.items()}).items():
            if gain > _ROUNDING:
                ours = self._entries[peer]
                phase, step = max(ours.position, chosen[peer].position)
                self._update(peer, samples=ours.samples + gain, phase=phase, step=step)
                self._totals[peer].add(self._step_in_phase(chosen[peer]), gain)
        for claim in claims:
            self._note_claim(claim)
        self.rename({sender: report.name for sender, report in reports.items()})

    def _note_claim(self, claim: Entry) -> None:
        """A member's accepted work is unconfirmed too, if those who recorded it have gone."""
        gain = self._gain(claim)
        unwitnessed = gain if gain > _ROUNDING else 0.0
        self._update(claim.peer, unconfirmed=claim.unconfirmed + unwitnessed)

    def _merge_details(self, entry: Entry) -> None:
        ours = self._entries[entry.peer]
        is_new = ours == Entry(peer=entry.peer, joined=entry.joined)
        if is_new or entry.peer in self._claims_dropped:
            self._claims_dropped.discard(entry.peer)
            self._update(entry.peer, unconfirmed=entry.unconfirmed)
        self._update(entry.peer, joined=min(ours.joined, entry.joined))
        if is_new:
            self.rename({entry.peer: entry.name})

    def _is_ahead(self, entry: Entry) -> bool:
        """Adopting a future position would hide the work that this node is about to see."""
        terms = self.terms
        if terms.stepping == "independent" or self._step >= terms.steps:
            return entry.phase > terms.phase
        return entry.position > (terms.phase, self._step)

    def _brought_forward(self, entry: Entry) -> Entry:
        recent = self._recent.get(entry.peer, ())
        later = sum(samples for since, samples in recent if since >= entry.position)
        return replace(entry, samples=entry.samples + later)

    def _gain(self, entry: Entry) -> float:
        return entry.samples - self._entries[entry.peer].samples

    def _fit(self, extra: Mapping[PeerID, float]) -> dict[PeerID, float]:
        """Reduce additional work to what the run's progress leaves unattributed."""
        terms = self.terms
        entries = self._entries
        steps = terms.steps if terms.stepping == "independent" else min(self._step, terms.steps)
        total = float((steps + self._rewound_steps) * terms.batch)
        if terms.stepping != "shared":
            return {p: min(n, max(0.0, total - entries[p].samples)) for p, n in extra.items()}
        room = max(0.0, total - sum(entry.samples for entry in entries.values()))
        wanted = sum(min(n, room) for n in extra.values())
        scale = room / wanted if wanted > room else 1.0
        return {peer: min(n, room) * scale for peer, n in extra.items()}
