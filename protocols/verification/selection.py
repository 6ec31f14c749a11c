"""Validator selection, seeded by secrets revealed after the mean is agreed on, so it is unpredictable.

A member that withholds its secret to bias the selection is always checked, and its secrets are
ignored in the next rounds. So are those of joiners, or a Sybil attacker would control the selection.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.statements import digest


def draw_order(secrets: Iterable[bytes], members: Sequence[PeerID]) -> list[int]:
    """Return the member indices in the random order that the secrets determine."""
    randomness = digest("draw", *sorted(secrets))
    return sorted(range(len(members)), key=lambda index: digest(randomness, bytes(members[index])))


def draw_pairs(
    order: Sequence[int],
    silent: Collection[int],
    *,
    validators: int,
    joiners: Collection[int] = (),
) -> dict[int, int]:
    """Return validator -> target. No member checks itself; silent members and joiners check no one.

    Args:
      validators: for regular members. One is added per silent member, and one for one of the joiners.
    """
    speaking = [index for index in order if index not in silent and index not in joiners]
    certain = [*[index for index in order if index in joiners][:1], *sorted(silent)]
    targets = [*certain, *reversed(speaking)][: len(certain) + validators]
    return {
        validator: target
        for validator, target in zip(speaking, targets, strict=False)
        if validator != target
    }


def next_in(order: Sequence[int], index: int) -> int:
    """Return a member's target when every member checks another."""
    return order[(order.index(index) + 1) % len(order)]
