"""Puts the score of a classification into perspective."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from murmura.swarm.inputs.data.tasks.kinds import are_classes, are_short

_CONFUSIONS_MAX: Final = 5


def label_scores(rows: Sequence[Mapping[str, Any]], *, has_labels: bool = False) -> dict[str, Any]:
    """Return each split's majority class and commonest confusions; nothing unless rows share labels."""
    labels = [row["expected"] for row in rows]
    are_labels = are_short(labels) if has_labels else are_classes(labels)
    if len(set(labels)) < 2 or not are_labels:
        return {}
    splits = dict.fromkeys(row["split"] for row in rows)
    return {split: _score([row for row in rows if row["split"] == split]) for split in splits}


def _score(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    ((majority, count),) = Counter(row["expected"] for row in rows).most_common(1)
    missed = Counter((row["expected"], row["answer"].strip()) for row in rows if not row["right"])
    return {
        "accuracy": 1 - missed.total() / len(rows),
        "majority": majority,
        "majority_accuracy": count / len(rows),
        "confusions": [
            {"expected": expected, "answer": answer, "rows": times}
            for (expected, answer), times in missed.most_common(_CONFUSIONS_MAX)
        ],
    }
