"""The gossip core: a peer trains, pushes to its neighbours and averages their pushes, asynchronously.

Rules:
  - One job (batch, snapshot or average) runs on our model at a time. Pushes run alongside, from snapshots.
  - After `batches` batches and any due averages, a snapshot is pushed. Each neighbour has one push in flight
    and one pending, of the newest snapshot: a slow one gets fewer models, and blocks and queues nothing.
  - A part is averaged between batches once `buffer_share` of the live neighbours have sent it, or once
    `average_after_batches` have passed since its last average and at least one model has arrived.
  - Each model is averaged once. A newer one from the same sender replaces it; any other is refused.
  - A neighbour that is far behind at first contact catches up before it is averaged in (`catching_up`).
  - Non-finite models are refused on arrival. If ours becomes non-finite, it is rolled back, never pushed.
  - A peer whose training diverges halts (`Divergence`). If its team finishes, it takes their model.
  - With `one_model`, a `Team` counts the steps, assigns the batches and has the last jobs on the model.

| state | work on the model | pushes | arrivals |
|---|---|---|---|
| starting (`Joiner`) | none | none | accepted |
| training | batches, snapshots, averages | yes | accepted |
| finished (all batches done) | none; its model can still be fetched | the last snapshot | refused |
| leaving | finishes the current job | those in flight finish | refused |

The shell (`swarm.runtime.driver`) feeds in events and executes effects in order. It holds tensors under handles,
answers each job with its event, bounds frame bodies, and answers OfferWanted from `offer`. The simulator
delivers bodies only from peers that `takes_from` accepts; the shell allows them from any member of the run.

Invariant: a received model is averaged in at most once, and at most one per neighbour and part
waits for that. The `Inbox` has one slot for each, which an average empties. It also remembers the
newest position of every known sender, and refuses a push that is not newer. Repeated and reordered
pushes are therefore harmless, and sending faster gains a neighbour neither more buffer space nor a
second place in an average. Peers' models need not be equal during training, so a lost push needs no
repair.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias, assert_never

from murmura.protocols.core import (
    Blame,
    ContactsFound,
    DrainWanted,
    Left,
    LookForContacts,
    PeerDown,
    Received,
    Send,
    Tick,
    Trained,
)
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.gossip.events import (
    AnswerPush,
    Averaged,
    AverageModels,
    DropModel,
    FinalFailed,
    FinalFetched,
    FinalStored,
    GossipEffect,
    GossipEvent,
    ModelArrived,
    ModelFailed,
    ModelFetched,
    ModelProposed,
    OfferAnswered,
    OfferFailed,
    ProposeModel,
    PushAnswered,
    PushFailed,
    RollBack,
    RolledBack,
    SnapshotTaken,
    StoreFinal,
    TakeSnapshot,
    TrainBatch,
)
from murmura.protocols.gossip.inbox import Inbox
from murmura.protocols.gossip.joining import Joiner
from murmura.protocols.gossip.messages import Leaving, MemberProgress, PushAnswer, Verdict
from murmura.protocols.gossip.neighbourhood import Neighbourhood
from murmura.protocols.gossip.pushes import ModelLayout, ModelProgress, Pushes
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.gossip.team import Team
from murmura.protocols.gossip.topology import Topology
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.divergence import Divergence

ROLLBACKS_MAX: Final = 3
"""After this many consecutive rollbacks, give up on our last snapshot and fetch a neighbour's model."""
_LOOK_S: Final = 5.0
"""Minimum interval between DHT lookups triggered by unknown peers."""
_DRAIN_S: Final = 10.0
"""Time allowed for in-flight pushes to finish when we leave."""

JobDone: TypeAlias = Trained | SnapshotTaken | Averaged | RolledBack | ModelProposed | FinalStored
_ANSWER_TO: Final[dict[type[GossipEffect], type[JobDone]]] = {
    TrainBatch: Trained,
    TakeSnapshot: SnapshotTaken,
    AverageModels: Averaged,
    ProposeModel: ModelProposed,
    StoreFinal: FinalStored,
}


class Gossip:
    """The core of mode `gossip`.

    Args:
      seed: the run's seed, which together with the PeerIDs determines the graph.
      epoch: must exceed that of any earlier process with this PeerID, e.g. Unix milliseconds.
      steps: batches to train; None for no limit.
      founds: we create the run, so no peer is asked for a model.
      trained: the batch count of a model restored after a restart; no peer is asked then either.
      joins: that model is the run's initial one, so others may be ahead and are asked.
      averages: the number of averages in that model.
      halts: see `Divergence`.
      has_data: without data a peer never trains, and looks for a final model until it has one.
      waits: the first batch strictly requires `neighbours_to_start`.
      has_begun: tells whether others have trained, so that we must not start without them.
      batch: the samples in one of the steps that a team divides.
      confirmed: the restored model is final, and another member held it too.
      owner: returns the node of the run's owner, whose count of the work a team member follows.
    """

    def __init__(
        self,
        own: PeerID,
        spec: GossipSpec,
        layout: ModelLayout,
        *,
        seed: int,
        epoch: int,
        rng: random.Random,
        steps: int | None = None,
        founds: bool = False,
        trained: int = 0,
        joins: bool = False,
        averages: int = 0,
        halts: bool = False,
        has_data: bool = True,
        waits: bool = False,
        has_begun: Callable[[], bool] = lambda: False,
        batch: int = 1,
        confirmed: bool = False,
        owner: Callable[[], PeerID | None] = lambda: None,
    ) -> None:
        self._own = own
        self._spec = spec
        self._layout = layout
        self._parts = len(layout.part_elements)
        self._rng = rng
        self._steps = steps
        self._waits = waits
        self._has_begun = has_begun
        self.awaits_holder = False
        """Training has begun, and no neighbour has trained."""
        self._trained_min = 0 if has_data else steps or 0
        self._has_model = (founds or (trained > 0 and not joins)) and trained >= self._trained_min
        self.neighbourhood = Neighbourhood(
            own, Topology(spec.neighbours, degree=spec.degree, seed=seed)
        )
        self._followed = 0
        """The neighbourhood version that the inbox was last updated to."""
        self._pushes = Pushes(self.neighbourhood, layout, spec.link_share)
        self._inbox = Inbox(self._parts)
        self._joiner: Joiner | None = None
        self._epoch = epoch
        self._sequence = 0
        """The newest snapshot's number. It is never reset, so it is also unique for the shell."""
        self._has_snapshot = False
        """Whether the current epoch has a snapshot."""
        self._is_snapshot_restored = False
        """It is of the model from before a restart, which may be stale: offered, but not pushed."""
        self._trained = trained
        self._averages = averages
        self._since_snapshot = int(self.finished)  # a resumed final model is offered, too
        self._since_average = [0] * self._parts
        self._closed: set[int] = set()
        """Parts that have had their average after the last batch."""
        self._awaited: type[JobDone] | None = None
        """The event that ends the job in progress."""
        self._rollbacks = 0
        """Consecutive rollbacks without a good snapshot in between."""
        self.divergence = Divergence(halts=halts)
        self._train_at_s = -math.inf
        """The earliest start of the next batch."""
        self._look_at_s = -math.inf
        self._leave_by_s: float | None = None
        self._left = False
        self.team: Team | None = None
        if spec.one_model and steps is not None:
            self.team = Team(
                own,
                spec,
                self.neighbourhood,
                seed=seed,
                epoch=epoch,
                steps=steps,
                batch=batch,
                parameters=sum(layout.part_elements),
                trained=trained,
                confirmed=confirmed,
                owner=owner,
            )

    # --- for the shell and for people ---

    @property
    def wake_at_s(self) -> float:
        if self._left:
            return math.inf
        joiner = self._joiner.wake_at_s if self._joiner is not None else math.inf
        if self._leave_by_s is not None:
            return self._leave_by_s
        owed = self._pushes.wake_at_s if self._may_push else math.inf
        team = self.team.wake_at_s if self.team and self._takes_part else math.inf
        return min(self.neighbourhood.wake_at_s, joiner, owed, team, self._job_due_s)

    @property
    def _job_due_s(self) -> float:
        """When the next batch may start, if only the rate limit delays it."""
        idle = self._awaited is None and self._joiner is None and not self.divergence.halted
        return self._batch_at_s if idle and not self.finished and self._may_begin() else math.inf

    @property
    def _batch_at_s(self) -> float:
        return max(self._train_at_s, self.team.work.not_before_s if self.team else -math.inf)

    @property
    def _resumes_in_team(self) -> bool:
        is_under_way = self._has_model and self._trained > 0 and not self.finished
        return self.team is not None and is_under_way and not self.divergence.diverged

    @property
    def _takes_part(self) -> bool:
        return self._joiner is None and self._leave_by_s is None and not self.divergence.halted

    @property
    def _is_halted(self) -> bool:
        is_idle = self._awaited is None and self._joiner is None and self._leave_by_s is None
        return is_idle and self.divergence.halted

    @property
    def _takes_models(self) -> bool:
        return not self.finished or (self.team is not None and self.team.takes_models)

    @property
    def status(self) -> ModelProgress:
        """Our model's training progress."""
        return ModelProgress(
            epoch=self._epoch,
            sequence=self._sequence,
            trained=self._trained,
            averages=self._averages,
        )

    @property
    def offer(self) -> ModelProgress | None:
        """The newest snapshot that peers can fetch from us, or None."""
        return self.status if self._has_snapshot and self._joiner is None else None

    @property
    def settled_base(self) -> tuple[int, int, int] | None:
        """Names the last snapshot plus later averages. None while a job changes it, and at the end."""
        if self.finished or self._awaited not in (None, Trained):
            return None
        return self._epoch, self._sequence, self._averages

    @property
    def finished(self) -> bool:
        """Whether all batches are trained."""
        return self._steps is not None and self._trained >= self._steps

    @property
    def final(self) -> bool:
        """Whether training has ended without diverging, and no job can change the model any more."""
        is_fixed = self.team.final if self.team else self._awaited is None
        return self.finished and is_fixed and not self.divergence.halted

    @property
    def starting(self) -> bool:
        """Whether it has no first model yet."""
        return self._joiner is not None

    @property
    def waits_for_peers(self) -> int:
        """How many peers are missing before the first batch."""
        missing = self._spec.neighbours_to_start - self.neighbourhood.live
        return missing if self._waits and not self._may_begin() else 0

    @property
    def waiting(self) -> int:
        """Models that wait to be averaged."""
        return self._inbox.total()

    @property
    def unshared_batches(self) -> int:
        """Our latest batches, which no neighbour has taken in full."""
        return self._pushes.unshared_batches

    def takes_from(self, peer: PeerID) -> bool:
        """Return whether this peer may send a frame body: it is a neighbour, or may become one again."""
        return peer in self.neighbourhood.current or self.neighbourhood.is_out(peer)

    # --- driving it ---

    def start(self, now_s: float) -> Sequence[GossipEffect]:
        """Start training if we create the run or have a model. Otherwise look for a model first."""
        if self._resumes_in_team:  # others may need our model long before our next push
            self._is_snapshot_restored = True
            self._awaited = SnapshotTaken
            return [TakeSnapshot(self._sequence + 1)]
        if self._has_model:
            return self._next_job(now_s)
        self._joiner = self._new_joiner(now_s, insist=False)
        return []

    def handle(self, event: GossipEvent) -> Sequence[GossipEffect]:
        if self._left:
            return self._after_leaving(event)
        if self.team is None:
            return self._handle(event)
        effects = [*self.team.observe(event), *self._handle(event)]
        if self._takes_part:
            now_s = event.now_s
            effects += [*self.team.agree(now_s), *self._next_job(now_s), *self.team.reports(now_s)]
        elif self._is_halted and self.team.has_finished_without_us(event.now_s):
            self._joiner = self._new_joiner(event.now_s, insist=True, trained_min=self._steps or 0)
            effects += self._rewired(event.now_s)
        return effects

    def _handle(self, event: GossipEvent) -> list[GossipEffect]:
        match event:
            case Tick(now_s):
                return self._tick(now_s)
            case Received(now_s, peer, message):
                return self._received(now_s, peer, message)
            case PeerDown(now_s, peer):
                self.neighbourhood.gone(now_s, peer)
                return self._rewired(now_s)
            case ContactsFound(now_s, peers):
                self.neighbourhood.found(now_s, peers)
                return self._rewired(now_s)
            case DrainWanted(now_s):
                return self._drain(now_s)
            case (
                Trained()
                | SnapshotTaken()
                | Averaged()
                | RolledBack()
                | ModelProposed()
                | FinalStored()
            ):
                return self._job_done(event)
            case FinalFetched() | FinalFailed():
                return []
            case ModelArrived():
                return self._arrived(event)
            case PushAnswered(now_s, call, answer):
                known = self._pushes.answered(now_s, call, answer)
                return self._rewired(now_s) if known else []
            case PushFailed(now_s, call, busy):
                known = self._pushes.failed(now_s, call, busy=busy)
                return self._rewired(now_s) if known else []
            case OfferAnswered() | OfferFailed() | ModelFetched() | ModelFailed():
                return self._start_on(event)
            case _:
                assert_never(event)

    def _tick(self, now_s: float) -> list[GossipEffect]:
        if self._leave_by_s is not None and now_s >= self._leave_by_s:
            return self._leave()
        self.neighbourhood.tick(now_s)
        return [*self._rewired(now_s), *self._push_owed(now_s), *self._next_job(now_s)]

    # --- the first model ---

    def _new_joiner(self, now_s: float, *, insist: bool, trained_min: int = 0) -> Joiner:
        return Joiner(
            now_s,
            layout=self._layout.digest,
            averages_wanted=self._spec.independent_averages,
            rng=self._rng,
            insist=insist,
            parameters=sum(self._layout.part_elements),
            trained_min=max(trained_min, self._trained_min),
            lag_max=self.team.lag_max if self.team else math.inf,
        )

    def _start_on(
        self, event: OfferAnswered | OfferFailed | ModelFetched | ModelFailed
    ) -> list[GossipEffect]:
        joiner = self._joiner
        if joiner is None:
            return [DropModel(event.handle)] if isinstance(event, ModelFetched) else []
        neighbours = self.neighbourhood.current
        match event:
            case OfferAnswered(now_s, peer, offer):
                effects = joiner.answered(now_s, peer, offer, neighbours)
            case OfferFailed(now_s, peer) | ModelFailed(now_s, peer):
                effects = joiner.failed(now_s, peer, neighbours)
            case ModelFetched():
                effects = joiner.fetched(event, neighbours)
            case _:
                assert_never(event)
        return [*effects, *self._started(event.now_s)]

    def _started(self, now_s: float) -> list[GossipEffect]:
        """Start training once a model is available."""
        joiner = self._joiner
        if joiner is None or not joiner.done:
            return []
        self._joiner = None
        needs_model = not (self._has_model or joiner.has_company) and self._has_begun()
        self.awaits_holder = needs_model and joiner.trained_max <= self._trained
        if joiner.adopted is not None:
            _, offer = joiner.adopted
            self._new_epoch()
            self._averages = offer.averages
            self._trained = max(self._trained, joiner.trained)
            self._since_snapshot = int(self.finished)
            if self.team and self.finished:
                self.divergence.retry()
        elif self._trained < self._trained_min or needs_model:
            self._joiner = self._new_joiner(now_s, insist=False)
        self._has_model = self._joiner is None
        if self.team:
            self.team.joined(now_s, self._trained)
        return self._next_job(now_s)

    def _new_epoch(self) -> None:
        """Start a new epoch, because our model does not derive from the previous one."""
        self._epoch += 1
        self._has_snapshot = False
        self._since_snapshot = 0

    # --- work on the model ---

    def _job_done(self, event: JobDone) -> list[GossipEffect]:
        if type(event) is not self._awaited:
            raise LocalProtocolError(f"{type(event).__name__} answers no job")
        self._awaited = None
        effects: list[GossipEffect] = []
        match event:
            case Trained():
                finite = event.cancelled or self._count_batch(event)
            case ModelProposed(_, sequence):
                self._sequence = sequence
                self._has_snapshot = finite = True
                effects = [DropModel(handle) for handle in self._inbox.keep_only(())]
            case FinalStored():
                finite = True
            case SnapshotTaken(now_s, sequence, finite):
                if finite:
                    self._is_snapshot_restored &= not self._sequence
                    self._sequence = sequence
                    self._has_snapshot = True
                    self._rollbacks = 0
                    if self.team is None or self._takes_models:
                        self._pushes.owe_all()
                    effects = self._push_owed(now_s)
                else:
                    self.divergence.retract(last=self.finished)
            case Averaged(_, part, refused, finite):
                self._averages += 1
                self._since_average[part] = 0
                for peer in refused:
                    if (neighbour := self.neighbourhood.current.get(peer)) is not None:
                        neighbour.refused += 1
            case RolledBack(now_s):
                self._new_epoch()
                if self._rollbacks >= ROLLBACKS_MAX and self._leave_by_s is None:
                    self._rollbacks = 0
                    self._joiner = self._new_joiner(now_s, insist=True)
                    return self._rewired(now_s)
                finite = True
            case _:
                assert_never(event)
        if not finite:
            self._rollbacks += 1
            self._awaited = RolledBack
            return [RollBack()]
        return [*effects, *self._next_job(event.now_s)]

    def _count_batch(self, event: Trained) -> bool:
        """Return whether its result is usable."""
        step = self.team.step if self.team else self._trained + 1
        self.divergence.record(
            finite=event.finite, loss=event.loss, first=not self._trained, last=step == self._steps
        )
        if not self.divergence.halted:  # a halted run never finishes
            self._trained = step
        self._since_snapshot += 1
        self._since_average = [since + 1 for since in self._since_average]
        self._inbox.batch_done()
        self._pushes.batch_done()
        return event.finite and not self.divergence.halted

    def _follow(self, team: Team) -> None:
        """Take the team's step, which the work of others also advances."""
        if team.is_over and not self.finished and team.takes_models:
            self.divergence.record(finite=True, loss=None, last=True)
            self._since_snapshot += 1
        if not self.divergence.halted:
            self._trained = team.step

    def _next_job(self, now_s: float) -> list[GossipEffect]:
        """Choose the next job on the model: average, snapshot or train, in that priority.

        A model received during a batch is thus in the very next push, and spreads after half a batch, not
        one and a half. This is why we average the last pushed model and add the newest batches on top
        (`swarm.gossip.arithmetic.average_`): if averaged too, they would be pushed scaled by `own_share`.
        """
        if self._awaited is not None or self._joiner is not None:
            return []
        if self._leave_by_s is not None:
            return self._leave_when_idle()
        if self.team and not self.divergence.halted:
            if self.team.catch_up(now_s):
                self._joiner = self._new_joiner(now_s, insist=True, trained_min=self._trained + 1)
                return self._rewired(now_s)
            self._follow(self.team)
        job = self._job(now_s) or self._final_job(now_s)
        if isinstance(job, TrainBatch):
            if now_s < self._batch_at_s:
                return []  # rate-limited by `batch_every_s` or `lead_max`; a Tick follows
            self._train_at_s = now_s + self._spec.batch_every_s
            job = self.team.work.begin(now_s) if self.team else job
        if job is None:
            return []
        self._awaited = _ANSWER_TO[type(job)]
        return [job]

    def _job(self, now_s: float) -> TakeSnapshot | AverageModels | TrainBatch | None:
        if not self.finished:
            for part in range(self._parts):
                if self._ready(part):
                    return self._average(part)
        is_due = self._since_snapshot >= self._spec.batches and self._pushes.has_room(now_s)
        is_wanted = self.team is not None and self.team.has_newcomer and not self._has_snapshot
        if is_due or (self._since_snapshot and (self.finished or is_wanted)):
            self._since_snapshot = 0
            return TakeSnapshot(self._sequence + 1)
        if self.finished or self.divergence.halted:
            return None
        return None if self.waits_for_peers else TrainBatch()

    def _final_job(self, now_s: float) -> AverageModels | ProposeModel | StoreFinal | None:
        """A team's members average their last models, and then agree on one result."""
        if self.team is None or not self.finished or self.divergence.halted:
            return None
        if self.team.takes_models and self.team.gathers(now_s):
            return None
        for part in range(self._parts):
            if self.team.takes_models and self._inbox.count(part) and part not in self._closed:
                self._closed.add(part)
                return self._average(part)
        return self.team.final_job(self._sequence + 1)

    def _average(self, part: int) -> AverageModels:
        models = self._inbox.take(part)
        neighbours = self.neighbourhood.in_order()
        senders = dict(models)
        doubtful = [peer for peer, n in neighbours if peer in senders and n.catching_up.averaged()]
        average = AverageModels(part, models, tuple(doubtful))
        return self.team.weigh(average) if self.team else average

    def _may_begin(self) -> bool:
        enough = self.neighbourhood.live >= self._spec.neighbours_to_start
        return bool(self._trained) or enough

    def _ready(self, part: int) -> bool:
        """Tell whether to average a part now. At least one batch is trained between two averages of it."""
        count = self._inbox.count(part)
        since = self._since_average[part]
        if not count or not since:
            return False
        if count >= self._spec.enough(self.neighbourhood.exchanging):
            return True
        return since >= self._spec.average_after_batches * self._parts

    # --- models of others ---

    def _arrived(self, event: ModelArrived) -> list[GossipEffect]:
        effects: list[GossipEffect] = []
        verdict, replaced = self._judge(event)
        effects.append(AnswerPush(event.handle, PushAnswer(verdict)))
        if replaced is not None:
            effects.append(DropModel(replaced))
        if verdict == "bad":
            effects.append(Blame(event.peer, "a model whose layout differs from the run's"))
        elif verdict == "non-finite":
            effects.append(Blame(event.peer, "a model with values that are not finite"))
        elif verdict == "unknown":
            effects += self._look(event.now_s)
        elif verdict == "taken":
            neighbour = self.neighbourhood.current[event.peer]
            neighbour.models += 1
            neighbour.heard_s = event.now_s
            neighbour.finished = False
        return [*effects, *self._rewired(event.now_s)]

    def _look(self, now_s: float) -> list[GossipEffect]:
        if now_s < self._look_at_s:
            return []
        self._look_at_s = now_s + _LOOK_S
        return [LookForContacts()]

    def _judge(self, event: ModelArrived) -> tuple[Verdict, int | None]:
        """Return the verdict on a model, and the one it replaces. The first failing check decides."""
        push = event.push
        if self._leave_by_s is not None:
            return "draining", None
        if self.neighbourhood.knows(event.peer):
            self.neighbourhood.heard(event.now_s, event.peer)
        else:
            return "unknown", None
        if event.peer not in self.neighbourhood.current:
            return "no-neighbour", None
        self.neighbourhood.was_found_by(event.peer)
        if push.layout != self._layout.digest or push.part >= self._parts:
            return "bad", None
        if event.elements != self._layout.part_elements[push.part] or not event.dtype_right:
            return "bad", None
        if not event.finite:
            return "non-finite", None
        if not self._takes_models:
            return "finished", None
        lead = self._trained - self._spec.batches - push.trained
        catching_up = self.neighbourhood.current[event.peer].catching_up
        if catching_up.is_behind(push, lead=lead, sequence=self._sequence, parts=self._parts):
            return "old", None
        return self._inbox.offer(event.peer, push, event.handle)

    def _received(self, now_s: float, peer: PeerID, message: object) -> list[GossipEffect]:
        if self.team and isinstance(message, MemberProgress):
            return [] if self.neighbourhood.knows(peer) else self._look(now_s)
        if not isinstance(message, Leaving):
            return [Blame(peer, "a message that is not a gossip cast")]
        self.neighbourhood.gone(now_s, peer)
        return self._rewired(now_s)

    def _push_owed(self, now_s: float) -> list[GossipEffect]:
        return [*self._pushes.due(now_s, self.status)] if self._may_push else []

    @property
    def _may_push(self) -> bool:
        has_news = self._has_snapshot and not self._is_snapshot_restored
        return has_news and self._leave_by_s is None and self._joiner is None

    def _rewired(self, now_s: float) -> list[GossipEffect]:
        """Handle a neighbour change: drop former ones' models, push to new ones, continue joining."""
        effects: list[GossipEffect] = []
        if self._followed != self.neighbourhood.version:
            self._followed = self.neighbourhood.version
            gone = self._inbox.keep_only(
                self.neighbourhood.current.keys(), self.neighbourhood.contacts
            )
            effects += [DropModel(handle) for handle in gone]
        if self._joiner is not None:
            effects += self._joiner.tick(now_s, self.neighbourhood.current)
            effects += self._started(now_s)
        if not self._trained:
            effects += self._next_job(now_s)
        return [*effects, *self._push_owed(now_s), *self._leave_when_idle()]

    # --- leaving ---

    def _drain(self, now_s: float) -> list[GossipEffect]:
        if self._leave_by_s is not None:
            return []
        self._leave_by_s = now_s + _DRAIN_S
        self._joiner = None
        said: list[GossipEffect] = [Send(peer, Leaving()) for peer in self.neighbourhood.current]
        return [*said, *self._leave_when_idle()]

    def _leave_when_idle(self) -> list[GossipEffect]:
        if self._leave_by_s is None or self._awaited is not None or self._pushes.on_the_way:
            return []
        return self._leave()

    def _leave(self) -> list[GossipEffect]:
        if self._left:
            return []
        self._left = True
        self._leave_by_s = math.inf
        dropped: list[GossipEffect] = [DropModel(handle) for handle in self._inbox.keep_only(())]
        return [*dropped, Left()]

    def _after_leaving(self, event: GossipEvent) -> list[GossipEffect]:
        """After leaving, only late arrivals need a reply."""
        if isinstance(event, ModelArrived):
            return [AnswerPush(event.handle, PushAnswer("draining"))]
        if isinstance(event, ModelFetched | FinalFetched):
            return [DropModel(event.handle)]
        return []
