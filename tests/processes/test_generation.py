"""Generation through real daemons while they train, from the control socket to the stages."""

from contextlib import ExitStack, closing

import pytest
import torch

from murmura.node.commands.results.stages import open_stages
from murmura.node.errors import ControlError
from testkit.patience import PATIENCE_S
from testkit.processes.pipeline_nodes import RUN, USUAL, join, start, step_in, write_run

pytestmark = pytest.mark.process

FLAGS = (*USUAL, "--no-checkpoints", "--notices", "off")


def test_an_answer_keeps_its_step_and_avoids_a_node_that_opted_out(tmp_path):
    text = RUN.replace("microbatches = 24", "microbatches = 2")
    run = write_run(tmp_path / "run.toml", text, width=16, stages=1, batch=2)
    with ExitStack() as stack:
        (willing,) = start(stack, tmp_path, run, 1, flags=FLAGS)
        asking = stack.enter_context(
            join(willing, tmp_path / "1", run, flags=(*FLAGS, "--no-generate"))
        )
        asking.wait_ready()
        asking.wait_until(
            lambda status: status["services"].get("pipeline", {}).get("synced"), PATIENCE_S
        )
        stages = open_stages(asking.paths)
        with closing(stages.session()) as old:
            old.feed(b"def ")
            step = old.step
            asking.wait_until(lambda status: step_in(status) > step + 2, PATIENCE_S)
            new = stack.enter_context(closing(stages.session()))
            assert not torch.allclose(old.feed(b"main"), new.feed(b"def main"), atol=1e-4)
            assert old.step == step < new.step
            with pytest.raises(ControlError, match="context is 128 tokens"):
                old.feed(bytes(300))
        assert asking.ask("status")["services"]["pipeline"]["generation_tokens"] == 0
