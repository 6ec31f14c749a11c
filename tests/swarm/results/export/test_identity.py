"""An export is verified before it replaces anything."""

from types import MappingProxyType

import pytest
import torch

from murmura.node.stored.exports.destination import guard_for
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.models.export_guard import LesserModelError
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.results.export.identity import model_hash
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.results.export.writing import write_export
from testkit.node.runs import write_right_run

STEPS = 10
FINAL = {"a": torch.ones(2, 3), "b": torch.zeros(4)}
OTHER = FINAL | {"b": torch.ones(4)}


@pytest.fixture
def export(tmp_path):
    run = read_run_file(write_right_run(tmp_path, stages=1, steps=STEPS))

    def write(model, recorded=""):
        guard = guard_for(tmp_path / "model", run, recorded)
        write_export(tmp_path / "model", run, model, ExportOptions(guard=guard))
        return guard.seen

    return write


def test_the_hash_ignores_the_order_of_parameters_but_not_their_shapes():
    assert model_hash(dict(reversed(FINAL.items()))) == model_hash(FINAL)
    assert model_hash(FINAL | {"a": torch.ones(3, 2)}) != model_hash(FINAL)


@pytest.mark.parametrize(
    ("lesser", "has_record"),
    [
        (StoredModel(STEPS, OTHER), True),
        (StoredModel(STEPS, MappingProxyType(OTHER)), True),
        (StoredModel(STEPS - 1, OTHER), False),
        (StoredModel(STEPS, OTHER, flaw="an expert was given up"), False),
    ],
    ids=["another", "loaded on demand", "earlier", "damaged"],
)
def test_a_lesser_model_leaves_the_final_export_untouched(export, tmp_path, lesser, has_record):
    assert export(StoredModel(STEPS, MappingProxyType(FINAL))) == model_hash(FINAL)
    before = (tmp_path / "model").read_bytes()
    with pytest.raises(LesserModelError):
        export(lesser, model_hash(FINAL) if has_record else "")
    assert (tmp_path / "model").read_bytes() == before


def test_unfinished_and_damaged_models_replace_a_snapshot_and_are_not_recorded(export):
    for step, flaw in ((5, ""), (3, ""), (STEPS, "an expert was given up")):
        assert export(StoredModel(step, OTHER, flaw=flaw)) == ""
