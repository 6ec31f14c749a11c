"""After a fault, the node says so and still has a checkpoint from shortly before it."""

from pathlib import Path

import pytest

from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.swarm.runtime.state.checkpoint import Checkpoint, CheckpointManifest, expired


def kept_after(versions, room):
    here = []
    for version in versions:
        manifest = CheckpointManifest(
            format=1,
            run="r",
            part="outer",
            epoch=0,
            version=version,
            data_position=version,
            written_unix_s=0.0,
            file="f",
            byte_count=100,
            sha256="0" * 64,
            tensors=(),
        )
        here.append(Checkpoint(Path(), manifest))
        gone = expired(here, kept=3, age_max_s=1.0, now_unix_s=0.0, older_bytes_max=room)
        here = [checkpoint for checkpoint in here if checkpoint not in gone]
    return [checkpoint.manifest.version for checkpoint in here]


@pytest.mark.parametrize("every", [1, 8, 37])
def test_a_rewind_costs_at_most_four_times_the_age_of_the_fault(every):
    versions = range(every, 700 * every, every)
    kept, last = kept_after(versions, room=10_000), versions[-1]
    assert len(kept) < 20
    for fault in versions[:-1]:
        assert last - max(v for v in kept if v <= fault) <= 4 * (last - fault + every)


def test_older_checkpoints_stay_within_their_limit():
    versions = range(1, 1000, 2)
    assert len(kept_after(versions, room=250)) == len(kept_after(versions, room=0)) + 2


@pytest.mark.parametrize(
    ("losses", "step"),
    [
        ([5.5, 3.99, 432.8, 200.0], 2),
        ([2.3, 0.2, 41.0], 2),
        ([5.5, 2.0, 9.0, 2.4], None),  # recovered
        ([5.5, 3.9, 4.8, 6.0, 7.1], None),  # overfitting
        ([2.3, 0.01, 0.1], None),
    ],
)
def test_only_a_lasting_jump_is_a_problem(losses, step):
    history = ValidationHistory(tuple(Validation(*entry) for entry in enumerate(losses)))
    assert (history.jump and history.jump[1].step) == step
    assert ("--rewind best" in history.jump_problem(has_owner=True)) == bool(step)
    assert "amend" not in history.jump_problem(has_owner=False)
