"""Events and effects of the gossip core. Tensors stay with the shell, under handles that it chooses.

Those shared by all cores (Tick, Received, PeerDown, ContactsFound, DrainWanted, Send, Blame) are in
`protocols.core`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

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
from murmura.protocols.gossip.messages import ModelOffer, Push, PushAnswer
from murmura.protocols.ids import PeerID

# --- events ---


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """The model was copied. A non-finite copy is discarded, by the same test as in ModelArrived, since
    neighbours would blame us for it.
    """

    now_s: float
    sequence: int
    finite: bool


@dataclass(frozen=True, slots=True)
class Averaged:
    """Our model is now the average. `refused` lists the senders rejected by the variance check."""

    now_s: float
    part: int
    refused: tuple[PeerID, ...]
    finite: bool


@dataclass(frozen=True, slots=True)
class RolledBack:
    """Our model is the last good snapshot again, with a new optimizer state."""

    now_s: float


@dataclass(frozen=True, slots=True)
class ModelArrived:
    """A complete push arrived. Its parameters are held under `handle` until AnswerPush refuses it, or
    DropModel or a completed average releases it.
    """

    now_s: float
    peer: PeerID
    push: Push
    handle: int
    elements: int
    """The number of elements in its body."""
    dtype_right: bool
    finite: bool
    """All elements and all tensor variances are finite."""


@dataclass(frozen=True, slots=True)
class PushAnswered:
    now_s: float
    call: int
    answer: PushAnswer


@dataclass(frozen=True, slots=True)
class PushFailed:
    """The push may or may not have arrived. `busy`: the peer replied that it is busy, so it is alive."""

    now_s: float
    call: int
    busy: bool = False


@dataclass(frozen=True, slots=True)
class OfferAnswered:
    now_s: float
    peer: PeerID
    offer: ModelOffer


@dataclass(frozen=True, slots=True)
class OfferFailed:
    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class ModelFetched:
    """A neighbour's whole model was fetched, matches its signature, and was evaluated on a local batch."""

    now_s: float
    peer: PeerID
    handle: int
    finite: bool
    loss: float
    own_loss: float
    """The loss of our independent initialization on the same batch."""


@dataclass(frozen=True, slots=True)
class ModelFailed:
    """The fetch failed, or the model did not match its signature (the shell then blames the sender)."""

    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class ModelProposed:
    """Members can fetch our model by this root. The other fields repeat those of ProposeModel."""

    now_s: float
    sequence: int
    root: bytes
    handle: int | None


@dataclass(frozen=True, slots=True)
class FinalFetched:
    """A member's final model is finite, matches its root, and was compared with ours."""

    now_s: float
    handle: int
    is_near: bool
    """It is about as close to ours as our training between two pushes can move a model."""
    loss: float
    own_loss: float


@dataclass(frozen=True, slots=True)
class FinalFailed:
    now_s: float


@dataclass(frozen=True, slots=True)
class FinalStored:
    now_s: float
    confirmed: bool


GossipEvent: TypeAlias = (
    Tick
    | Received
    | PeerDown
    | ContactsFound
    | DrainWanted
    | Trained
    | SnapshotTaken
    | Averaged
    | RolledBack
    | ModelArrived
    | PushAnswered
    | PushFailed
    | OfferAnswered
    | OfferFailed
    | ModelFetched
    | ModelFailed
    | ModelProposed
    | FinalFetched
    | FinalFailed
    | FinalStored
)


# --- effects: work on our model, one at a time, each answered by its event before the next ---


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """A member's share of one step, by positions in the run's order of samples."""

    positions: tuple[int, ...]
    upcoming: tuple[range, ...]
    progress: float
    """The team's place in the learning-rate schedule, in steps."""
    lr_scale: float


@dataclass(frozen=True, slots=True)
class TrainBatch:
    """Train one batch, of our own choice unless it is assigned; answer Trained."""

    assignment: Assignment | None = None


@dataclass(frozen=True, slots=True)
class TakeSnapshot:
    """Copy the model; answer SnapshotTaken. A finite copy is what pushes send and rollbacks restore.

    The previous copy is needed only until its in-flight pushes end.
    """

    sequence: int


@dataclass(frozen=True, slots=True)
class AverageModels:
    """Average the models under these handles into this part of ours, release them, answer Averaged.

    Our input is the last snapshot plus any averages since. The updates of the batches trained since
    that snapshot are then added on top (`swarm.gossip.arithmetic.average_`).
    """

    part: int
    models: tuple[tuple[PeerID, int], ...]
    """(sender, handle), distinct senders."""
    doubtful: tuple[PeerID, ...] = ()
    """Senders that were far behind, and may not have caught up."""
    weights: tuple[float, ...] = ()
    """Of each model, relative to ours. Without them, `own_share` applies."""


@dataclass(frozen=True, slots=True)
class RollBack:
    """Restore the last good snapshot, or the initial weights if there is none; answer RolledBack.

    The optimizer is reset, because its moments have absorbed non-finite values.
    """


@dataclass(frozen=True, slots=True)
class AdoptModel:
    """Replace our model with the one under this handle, before any later work. No answer."""

    handle: int
    trained: int
    """The batches it was trained on, which is where the learning rate schedule resumes."""


@dataclass(frozen=True, slots=True)
class ProposeModel:
    """Replace our parameters with those under the handle, if there is one. Then serve them as the final
    model and as snapshot `sequence`; answer ModelProposed.
    """

    sequence: int
    handle: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreFinal:
    """Checkpoint our model as the run's result, and evaluate it if it is new; answer FinalStored."""

    is_new: bool
    confirmed: bool


# --- effects: everything else, at any time ---


@dataclass(frozen=True, slots=True)
class PushModel:
    """Send `peer` this message and part of snapshot `push.sequence`; answer PushAnswered or PushFailed."""

    call: int
    peer: PeerID
    push: Push


@dataclass(frozen=True, slots=True)
class AnswerPush:
    """Reply to the push with this handle. Unless it was accepted, its parameters can be freed."""

    handle: int
    answer: PushAnswer


@dataclass(frozen=True, slots=True)
class DropModel:
    """Free the parameters under this handle."""

    handle: int


@dataclass(frozen=True, slots=True)
class AskOffer:
    """Call `peer` with OfferWanted; answer OfferAnswered or OfferFailed."""

    peer: PeerID


@dataclass(frozen=True, slots=True)
class FetchModel:
    """Fetch the offer, verify signature, root and layout, evaluate it; answer ModelFetched or ModelFailed."""

    peer: PeerID
    offer: ModelOffer


@dataclass(frozen=True, slots=True)
class FetchFinal:
    """Fetch and test a member's final model; answer FinalFetched or FinalFailed."""

    peer: PeerID
    root: bytes


GossipEffect: TypeAlias = (
    Send
    | Blame
    | TrainBatch
    | TakeSnapshot
    | AverageModels
    | RollBack
    | AdoptModel
    | PushModel
    | AnswerPush
    | DropModel
    | AskOffer
    | FetchModel
    | ProposeModel
    | StoreFinal
    | FetchFinal
    | LookForContacts
    | Left
)
