"""Who recomputes whose work: drawn from what all members reveal once the mean is agreed on, so that nobody knows it before.

Whoever keeps its secret to change the draw is checked for certain, and has no say in the draws of the next rounds. Newcomers have
none either: whoever comes with many identities would have the draw to itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.statements import digest


def draw_order(secrets: Iterable[bytes], members: Sequence[PeerID]) -> list[int]:
    """Return the members' places in the order that their secrets make."""
    randomness = digest("draw", *sorted(secrets))
    return sorted(range(len(members)), key=lambda index: digest(randomness, bytes(members[index])))


def draw_pairs(
    order: Sequence[int],
    silent: Collection[int],
    *,
    validators: int,
    newcomers: Collection[int] = (),
) -> dict[int, int]:
    """Return validator -> whose work it recomputes. Nobody checks itself, nobody who is silent or new checks anybody.

    Args:
      validators: for those who are neither; each silent member has one more, and one of the newcomers.
    """
    speaking = [index for index in order if index not in silent and index not in newcomers]
    certain = [*[index for index in order if index in newcomers][:1], *sorted(silent)]
    targets = [*certain, *reversed(speaking)][: len(certain) + validators]
    return {
        validator: target
        for validator, target in zip(speaking, targets, strict=False)
        if validator != target
    }


def next_in(order: Sequence[int], index: int) -> int:
    """Return whose work a member recomputes when everybody recomputes somebody's."""
    return order[(order.index(index) + 1) % len(order)]
