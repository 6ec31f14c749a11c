"""`murmura eval` through a pipeline's stages gives what it gives for the export."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import trio

from murmura.node.commands.evaluation.evaluating import Display, Request, evaluate, evaluate_stages
from murmura.node.daemon.handlers.generating import generation_commands
from murmura.node.machine.control.server import ControlServer, listen
from murmura.node.stored.run.last_run import keep_last_run
from murmura.protocols.staged_inference.sessions import RefusedError
from murmura.swarm.results.staged_inference.decoder import Decoder
from testkit.node.collective_runs import train, until
from testkit.node.nodes import invite_of, open_world
from testkit.node.pretrained_runs import write_run
from testkit.patience import PATIENCE_S
from testkit.swarm.huggingface.folders import make_folder

pytestmark = pytest.mark.slow

REQUEST = Request(
    files=None, limit=3, batch=4, tokens_max=4, before=True, device="cpu", trust_template=False
)


def refuse(decoder, hosted):
    raise RefusedError("bad-request", "no untuned weights")


@pytest.mark.parametrize("rank", [0, 4], ids=["whole", "adapters"])
def test_the_stages_score_like_the_export_before_and_after_tuning(
    tmp_path_factory, monkeypatch, rank
):
    folder = tmp_path_factory.mktemp("eval")
    make_folder(folder / "model", tie_word_embeddings=True, max_position_embeddings=256)
    run_file = write_run(folder, "pipeline", stages=2, rank=rank)
    display = Display(print, lambda label, rows: nullcontext(lambda done: None))

    async def script(world):
        first = await world.node(run=str(run_file), threads=1, nice=0, private=True)
        second = await world.node(join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        await until(services[0], lambda status: status["finished"])
        await services[0].export(folder / "tuned", {})
        paths = first.machine.paths
        keep_last_run(first.machine.config, paths, first.run.run_id)
        assert evaluate_stages(paths, REQUEST, display) is None, "no node is listening"
        world.nursery.start_soon(
            ControlServer(generation_commands(first)).serve, listen(paths.socket)
        )
        with monkeypatch.context() as patch:
            patch.setattr(Decoder, "_untuned", refuse)
            assert await trio.to_thread.run_sync(evaluate_stages, paths, REQUEST, display) is None
        return paths, await trio.to_thread.run_sync(evaluate_stages, paths, REQUEST, display)

    async def main():
        async with open_world(folder) as world:
            with trio.fail_after(PATIENCE_S):
                return await script(world)

    paths, staged = trio.run(main)  # in real time, because the command's threads wait on sockets
    whole = evaluate(folder / "tuned", paths, REQUEST, display)
    assert whole["rows"]
    assert whole["text"]["taught"]["loss"] < whole["text"]["taught"]["loss_before"] - 0.02
    close = {split: pytest.approx(score, rel=2e-4) for split, score in whole["text"].items()}
    assert staged == whole | {"text": close}
