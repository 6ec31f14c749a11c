"""`murmura export --best` with the options for Hugging Face models."""

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.daemon.participation.crediting import Crediting
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.pretrained_runs import write_run
from testkit.node.short_runs import export
from testkit.swarm.huggingface.folders import make_folder

pytestmark = pytest.mark.trio


@pytest.mark.slow
def test_the_best_adapters_are_merged_and_converted_live_and_offline(tmp_path):
    make_folder(tmp_path / "model")
    run = write_run(tmp_path, "gossip", rank=4)
    run.write_text(run.read_text().replace("neighbours_to_start = 1", "neighbours_to_start = 0"))

    async def script(world):
        node = await world.node("one", run=str(run), threads=1, nice=0)
        await world.nursery.start(Crediting(node).run)
        service = await train(world, node)
        assert not (await until(service, lambda s: finished(s) or s["problems"]))["problems"]
        await service.export(tmp_path / "live", {"best": True, "merged": True, "dtype": "float16"})

    play(tmp_path, script)
    assert export(tmp_path, "--best", "--merged", "--dtype", "float16") == 0
    live, offline = (load_file(tmp_path / n / "model.safetensors") for n in ("live", "offline"))
    torch.testing.assert_close(live, offline, rtol=0, atol=0)
    assert {tensor.dtype for tensor in live.values()} == {torch.float16}
    card = (tmp_path / "live" / "README.md").read_text()
    assert "Accepted tokens" in card
    assert card == (tmp_path / "offline" / "README.md").read_text()
