"""The names of a run's model and data."""

import pytest

from murmura.node.daemon.monitoring.sources import data_name, model_name
from testkit.swarm.tiny import tiny_run


@pytest.mark.parametrize(
    ("place", "name"),
    [
        ("clients/faq.csv", "faq.csv"),
        ("hub/datasets--owner--faq/snapshots/0a1b", "owner/faq"),
        ("state/download", "stored with the run"),
        ("state/link", "letters"),
    ],
)
def test_a_name_has_no_local_path(tmp_path, place, name):
    (state := tmp_path / "state").mkdir()
    (state / "link").symlink_to(tmp_path / "letters")
    assert data_name(tiny_run(), str(tmp_path / place), state) == name


def test_the_built_in_model_is_named(tmp_path):
    assert model_name(tiny_run(), tmp_path) == "built-in byte transformer"
