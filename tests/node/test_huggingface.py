"""A Hugging Face model in whole nodes, from its folder to a tuned one, in both modes that train whole models."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.huggingface.adapters import load_adapters
from murmura.swarm.pipeline.reference import parameter_difference, train_reference
from murmura.swarm.pipeline.trainer.data import load_dataset
from testkit.node.collective_runs import play, train, until
from testkit.node.nodes import World, invite_of
from testkit.node.pretrained_runs import STEPS, write_run
from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.swarm.huggingface.folders import make_folder, transformers
from testkit.swarm.huggingface.published import update_json

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("rank", [0, 4], ids=["whole", "adapters"])
@pytest.mark.parametrize("mode", ["collective", "gossip"])
@pytest.mark.slow
def test_two_nodes_tune_a_model_together(tmp_path: Path, mode: str, rank: int) -> None:
    model = make_folder(tmp_path / "model")
    run_file = write_run(tmp_path, mode, rank=rank)

    async def script(world: World) -> None:
        first = await world.node("one", run=str(run_file), threads=1, nice=0, share_text=True)
        # One has the same files, the other gets them from the first.
        own = {"model": str(model), "data": str(tmp_path / "letters")} if mode == "gossip" else {}
        second = await world.node("two", join=invite_of(first), threads=1, nice=0, **own)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        for index, service in enumerate(services):
            status = await until(service, lambda status: status["finished"])
            assert status["step"] == STEPS
            assert status["held_out_loss"] is not None
            assert status["sample"]["text"]
            await service.export(tmp_path / f"tuned{index}", {"merged": True} if rank else {})

    play(tmp_path, script)
    tuned = [
        transformers.AutoModelForCausalLM.from_pretrained(tmp_path / f"tuned{index}").state_dict()
        for index in range(2)
    ]
    before = transformers.AutoModelForCausalLM.from_pretrained(model).state_dict()
    assert tuned[0].keys() == before.keys()
    changed = {name for name in before if not torch.equal(tuned[0][name], before[name])}
    assert changed
    assert rank == 0 or all(name.endswith("_proj.weight") for name in changed)
    if mode == "collective":
        assert all(torch.equal(tuned[0][name], tuned[1][name]) for name in before)


@pytest.mark.parametrize("rank", [0, 4], ids=["whole", "adapters"])
@pytest.mark.slow
def test_a_pipeline_of_two_stages_trains_what_one_process_would(tmp_path: Path, rank: int) -> None:
    """The second node has nothing: its stage's weights and the text come from the first."""
    make_folder(tmp_path / "model", tie_word_embeddings=True)
    run_file = write_run(tmp_path, "pipeline", stages=2, rank=rank)

    async def script(world: World) -> None:
        first = await world.node("one", run=str(run_file), threads=1, nice=0, share_text=True)
        second = await world.node("two", join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        for service in services:
            await until(service, lambda status: status["step"] == STEPS)
        await services[1].export(tmp_path / "tuned", {})

    play(tmp_path, script)
    run = read_run_file(run_file)
    reference = train_reference(run, load_dataset(run))
    if rank:
        base = {"base_model_name_or_path": str(tmp_path / "model")}  # as the export advises
        update_json(tmp_path / "tuned/adapter_config.json", base)
        _, _, adapters = load_adapters(tmp_path / "tuned")
        found = {f"network.{name}": tensor for name, tensor in adapters.items()}
    else:
        tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
        assert not tuned.config.tie_word_embeddings
        found = {f"network.{name}": tensor.detach() for name, tensor in tuned.named_parameters()}
    assert parameter_difference(found, reference.parameters) < 1e-4


@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline"])
@pytest.mark.sampled
def test_a_dataset_too_small_for_validation_trains_to_the_end(tmp_path: Path, mode: str) -> None:
    model, data = make_folder(tmp_path / "model"), write_rows(tmp_path / "faq.jsonl", faq(2))
    text = run_file_for(str(data), model=str(model), stages=int(mode == "pipeline"), passes=2.0)
    if mode == "gossip":
        text = text.partition("[collective]")[0].replace('"collective"', '"gossip"')
    (tmp_path / "run.toml").write_text(text)

    async def script(world: World) -> None:
        node = await world.node("one", run=str(tmp_path / "run.toml"), threads=1, nice=0)
        status = await until(await train(world, node), lambda status: status["finished"])
        assert (status["step"], status["held_out_loss"]) == (2, None)

    play(tmp_path, script)
