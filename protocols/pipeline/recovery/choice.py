"""Chooses the stage that each node resumes with, when some have several stages of one step.

A node that has just moved has a checkpoint of both stages, but can host only one.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.recovery.restart_messages import Offer


def choose_offers(offers: Mapping[PeerID, Sequence[Offer]]) -> dict[PeerID, Offer]:
    """Return one offer per node, covering as many stages as possible. A node keeps its first unless another is needed."""
    chosen = {peer: held[0] for peer, held in offers.items()}
    by_stage: dict[int, dict[PeerID, Offer]] = {}
    for peer in sorted(offers):
        for offer in offers[peer]:
            by_stage.setdefault(offer.stage, {}).setdefault(peer, offer)
    for stage in sorted(by_stage.keys() - {offer.stage for offer in chosen.values()}):
        chosen |= _moves_to_cover(stage, chosen, by_stage)
    return chosen


def _moves_to_cover(
    missing: int, chosen: Mapping[PeerID, Offer], by_stage: Mapping[int, Mapping[PeerID, Offer]]
) -> dict[PeerID, Offer]:
    """Return the shortest chain of moves that covers a stage and uncovers none; empty if there is none."""
    replicas = Counter(offer.stage for offer in chosen.values())
    vacated_by: dict[int, dict[PeerID, Offer]] = {missing: {}}
    vacant = deque([missing])
    while vacant:
        stage = vacant.popleft()
        for peer, offer in by_stage[stage].items():
            left = chosen[peer].stage
            if left not in vacated_by:
                vacated_by[left] = {**vacated_by[stage], peer: offer}
                if replicas[left] > 1:
                    return vacated_by[left]
                vacant.append(left)
    return {}
