"""Records of split models, and the choice among them."""

from dataclasses import replace

import msgpack
import pytest

from murmura.protocols.models.model_records import (
    ModelRecord,
    Position,
    StoredPart,
    recorded_standing,
    records_of,
    usable,
)
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.schema import decode, encode

STANDINGS = {
    (0, 2): ModelStanding(unchecked=()),
    (0, 4): ModelStanding(unchecked=()),
    (0, 6): ModelStanding(undone="faulty"),
    (1, 7): ModelStanding(unchecked=((5, 7),)),
    (1, 9): ModelStanding(unchecked=((5, 7),)),
}


def parts(term, step, names="ab"):
    return [StoredPart(Position(term, step), name, f"{name}{step}") for name in names]


RECORDS = records_of(
    [*parts(1, 9, "a"), *parts(1, 7, "abx"), *parts(0, 6), *parts(0, 4)],
    "ab",
    lambda term, step: STANDINGS[term, step],
    start=StoredPart(Position(0, 2), "start", "s"),
)


def test_a_record_names_its_parent_its_parts_and_its_standing():
    assert [(r.parent and r.parent.step, r.parts, r.standing.name) for r in RECORDS] == [
        (None, {"start": "s"}, "checked"),
        (2, {"a": "a4", "b": "b4"}, "checked"),
        (4, {"a": "a6", "b": "b6"}, "undone"),
        (4, {"a": "a7", "b": "b7"}, "unchecked"),
        (7, {"a": "a9"}, "unchecked"),
    ]


def test_neither_an_undone_nor_a_partial_model_is_chosen():
    assert [record.position.step for record in usable(RECORDS)] == [7, 4, 2]


def test_the_final_model_precedes_a_later_step_of_a_run_that_was_shortened():
    final = replace(RECORDS[1], standing=ModelStanding(is_final=True))
    assert usable([RECORDS[3], final])[0] == final


def test_parts_of_two_terms_form_no_model():
    assert not usable(records_of([*parts(0, 3, "a"), *parts(1, 3, "b")], "ab"))


@pytest.mark.parametrize(
    ("position", "name", "unchecked"),
    [
        ((0, 1), "unchecked", ((1, 1),)),
        ((0, 4), "checked", ()),
        ((1, 4), "checked", ()),
        ((0, 8), "undone", None),
        ((1, 6), "unchecked", ((5, 6),)),
        ((1, 8), "unchecked", ((5, 8),)),
        ((2, 11), "unchecked", ((5, 7), (10, 11))),
    ],
)
def test_a_model_without_a_record_is_never_better_than_its_parent(position, name, unchecked):
    standing = recorded_standing(RECORDS, *position)
    assert (standing.name, standing.unchecked) == (name, unchecked)


def test_records_survive_encoding():
    for record in RECORDS:
        assert decode(ModelRecord, msgpack.unpackb(msgpack.packb(encode(record)))) == record
