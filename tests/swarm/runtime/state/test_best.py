import pytest
import torch

from murmura.protocols.ids import RunID
from murmura.protocols.learning.validation import Validation
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import BEST, HISTORY, BestPart
from murmura.swarm.runtime.state.checkpoint import scan

RUN = RunID(bytes(32))


def evaluate(store, step, loss):
    store.retain(BestPart("model", Validation(step, loss)), lambda: {"w": torch.tensor([loss])})
    store.flush(0.0)


def best_after_restart(folder):
    store = BestStore(folder, RUN)
    store.restore()
    return store.load(BestPart("model", store.history.best))["w"].item()


def test_two_models_are_kept_where_resuming_does_not_look(tmp_path):
    store = BestStore(tmp_path, RUN)
    for step, loss in [(0, 5.0), (1, 4.0), (2, 3.0), (2, 2.0), (2, 6.0), (3, 7.0)]:
        evaluate(store, step, loss)
    assert len(list(tmp_path.rglob("*.safetensors"))) == 2
    assert scan(tmp_path, RUN) == ([], [])
    assert best_after_restart(tmp_path) == 2.0
    (tmp_path / HISTORY).write_text("{")
    assert best_after_restart(tmp_path) == 2.0


def test_a_step_that_was_rolled_back_is_forgotten(tmp_path):
    store = BestStore(tmp_path, RUN)
    evaluate(store, 1, 4.0)
    evaluate(store, 2, 3.0)
    store.rewind(1)
    evaluate(store, 2, 5.0)
    assert best_after_restart(tmp_path) == 4.0


def test_a_failed_write_is_retried(tmp_path):
    store = BestStore(tmp_path, RUN)
    (tmp_path / BEST).touch()
    with pytest.raises(NotADirectoryError):
        evaluate(store, 1, 4.0)
    (tmp_path / BEST).unlink()
    evaluate(store, 2, 5.0)
    assert best_after_restart(tmp_path) == 4.0
