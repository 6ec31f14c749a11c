"""The names of a run's model and data."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from murmura.node.daemon.monitoring.sources import data_name, model_name
from murmura.protocols.run.model import ByteTransformerSpec, HuggingFaceSpec
from testkit.swarm.tiny import tiny_run


@pytest.mark.parametrize(
    ("place", "name"),
    [
        ("clients/faq.csv", "faq.csv"),
        ("hub/datasets--owner--faq/snapshots/0a1b", "owner/faq"),
        ("state/download", None),
        ("state/link", "letters"),
    ],
)
def test_a_name_has_no_local_path(tmp_path, place, name):
    (state := tmp_path / "state").mkdir()
    (state / "link").symlink_to(tmp_path / "letters")
    assert data_name(tiny_run(), str(tmp_path / place), state) == name


def test_a_model_has_its_kind_and_size(tmp_path):
    run = replace(tiny_run(), model=ByteTransformerSpec())
    assert model_name(run, tmp_path) == "a byte transformer with 0.66M parameters"
    sizes = {"parameters": 2_000_000, "layers": 4, "width": 128, "vocabulary": 512}
    for place, name in (("state/new", ""), ("base", "base, ")):
        folder = str(tmp_path / place)
        model = HuggingFaceSpec(kind="huggingface", sha256="0" * 64, folder=folder, **sizes)
        found = model_name(SimpleNamespace(model=model), tmp_path / "state")
        assert found == f"{name}a transformer with 2.00M parameters"
