"""A member takes a checkpoint that it has missed only on the word of most who saw it."""

from unittest import mock

import pytest

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import ENTRIES_MAX, Validation, ValidationHistory
from murmura.protocols.run.missed_best import missed_best
from murmura.protocols.run.overfitting import Overfitting
from murmura.protocols.schema import decode, encode

RUN = mock.Mock(first_step=0, training=mock.Mock(steps=60), has_conversations=False)


def history(losses, missed=()):
    found = ValidationHistory(tuple(Validation(*entry) for entry in losses.items()))
    return found.with_missed(*missed) if missed else found


CURVE = {0: 5.0, 10: 2.0, 20: 1.0, 30: 1.5, 40: 2.0, 50: 2.5, 60: 3.0}
WITNESS = history(CURVE)
SPARE = history({0: 5.0, 60: 3.0}, missed=(0, 60))
LATE = history({0: 5.0, 50: 2.5, 60: 3.0}, missed=(0, 45))
FALLING = history({step: 9.0 - step / 10 for step in CURVE})
LIAR = history({25: 0.1})


def asked(own, *reports):
    peers = [PeerID(bytes([number]) * 38) for number in range(len(reports))]
    return missed_best(RUN, own, dict(zip(peers, reports, strict=True)))


@pytest.mark.parametrize(
    ("own", "reports", "step"),
    [
        (SPARE, [WITNESS], 20),
        (LATE, [WITNESS], 20),
        (SPARE, [LATE, LATE, WITNESS], 20),
        (SPARE, [LIAR, WITNESS, WITNESS], 20),
        (SPARE, [LIAR, WITNESS], None),
        (SPARE, [LIAR, FALLING], None),
        (SPARE, [FALLING], None),
        (SPARE, [history({50: 2.99})], None),
        (SPARE, [], None),
        (WITNESS, [LIAR], None),
        (history(CURVE, missed=(40, 50)), [LIAR], None),
        (history({0: 5.0, 10: 0.5, 60: 3.0}, missed=(10, 60)), [WITNESS], None),
    ],
)
def test_who_is_believed(own, reports, step):
    found = asked(own, *reports)
    assert (found and found.validation.step) == step
    if found:
        completed = own.completed(found.validation, found.curve)
        assert completed.entries == WITNESS.entries
        assert Overfitting(RUN, completed).result_step == step


def test_one_holder_cannot_choose_the_loss():
    for loss in (-1e9, 2.9):
        assert asked(SPARE, history({20: loss}), WITNESS, WITNESS).validation == WITNESS.best


def test_a_curve_replaces_no_loss_and_names_no_other_best_step():
    curve = history({10: 0.1, 30: 1.5, 50: 9.0, 55: 2.0}).entries
    completed = LATE.completed(Validation(20, 1.0), curve)
    assert completed.entries == history({0: 5.0, 20: 1.0, 30: 1.5, 50: 2.5, 60: 3.0}).entries


def test_a_history_stays_within_its_format():
    own = history({0: 5.0}, missed=(0, 5000))
    for step in range(6000, 9000, 10):
        own = own.with_missed(step, step + 5)
    own = own.completed(Validation(7, 1.0), [Validation(step, 2.0) for step in range(1, 3000)])
    assert (len(own.entries), own.best.step) == (ENTRIES_MAX, 7)
    assert [own.has_missed(step) for step in (4000, 6005, 6006, 8995)] == [True, True, False, True]
    assert decode(ValidationHistory, encode(own)) == own
