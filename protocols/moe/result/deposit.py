"""Whether a member stores a snapshot that a leaving node passes on. No clock and no I/O."""

from __future__ import annotations

from typing import Literal

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.evidence import Memory
from murmura.protocols.moe.generation import plausible
from murmura.protocols.moe.messages import SnapshotOffer


def judge_deposit(
    sender: PeerID,
    offer: SnapshotOffer,
    here: tuple[int, int] | None,
    memory: Memory,
    *,
    is_hosted: bool,
    has_result: bool = False,
) -> Literal["kept", "fetch", "refuse"]:
    """Any peer can sign a snapshot, so only that of a host that we saw replaces what we keep.

    Args:
      here: the generation and version of our own state of the expert, hosted or kept.
      has_result: the members have agreed on the final model.
    """
    if here is not None and here[1] > offer.version:
        return "kept"
    if here is not None and here >= offer.age:
        # A host that was superseded while it was cut off may be further than its successor.
        is_further = sender == offer.host and offer.version > here[1]
        return "refuse" if is_further and not has_result else "kept"
    is_witnessed = sender != offer.host and plausible(offer.epoch)
    fills_gap = here is None and is_witnessed and memory.missing_since_s is not None
    if not is_hosted and (memory.signed_by_a_host(offer) or fills_gap):
        return "fetch"
    return "kept" if here is not None and here[1] == offer.version else "refuse"
