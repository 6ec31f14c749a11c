"""Gossip runs from `murmura new`: whole nodes on the in-memory network."""

import pytest
from safetensors.torch import load_file

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from testkit.node.collective_runs import play
from testkit.node.short_runs import export
from testkit.swarm.data.corpus.runs import write_rows
from testkit.swarm.huggingface.families import write_family
from tests.node.volunteers import Week

pytestmark = [pytest.mark.trio, pytest.mark.slow]

STEPS = 60
BATCH = 6
CONTEXT = 16


def write_run(folder, **options):
    text = folder / "text.txt"
    lines = [f"{n} green bottles\n\n" for n in range(4000)]
    if options.get("shards"):
        text = folder / "corpus"
        text.mkdir()
        for shard in range(4):
            write_rows(text / f"{shard}.jsonl", [{"text": line} for line in lines[shard::4]])
    else:
        text.write_text("".join(lines))
    choices = Choices(
        mode="gossip",
        members=3,
        batch=BATCH,
        context=CONTEXT,
        tokens=STEPS * BATCH * CONTEXT,
        **options,
    )
    run = create_run_file(str(text), choices, lambda line: None)
    (folder / "run.toml").write_text(run.replace("[gossip]", "[gossip]\nbatch_every_s = 0.1"))
    return str(text)


@pytest.mark.parametrize("shards", [False, True])
def test_members_divide_the_samples_and_are_credited_with_them(tmp_path, shards):
    model = write_family("smollm2", tmp_path / "model", num_hidden_layers=1) if shards else ""
    data = write_run(tmp_path, model=str(model), shards=shards)

    async def script(world):
        week = Week(world)
        for name in "abc":
            await week.start(name, data=data)
        await week.finish()
        statuses = [service.status() for service in week.services.values()]
        samples = [status["samples_trained"] for status in statuses]
        total = statuses[0]["steps"] * BATCH
        assert sum(samples) == pytest.approx(total, rel=0.1)
        assert min(samples) > total / 6
        assert len({status["held_out_loss"] for status in statuses}) == 1
        entries = week.mode("a")._context.contributions.entries()
        assert sum(e.samples + e.unconfirmed for e in entries) == pytest.approx(total, rel=0.15)

    play(tmp_path, script)


@pytest.mark.parametrize("own_data", [False, True])
def test_all_export_one_model_even_if_they_return_or_join_after_the_end(tmp_path, own_data):
    write_run(tmp_path, own_data=own_data)

    async def script(world):
        week = Week(world)
        for name in "abc":
            await week.start(name)
        await week.reach("c", 20)
        await week.kill("c")
        await week.finish()
        await week.kill("a", "b")
        for name in "acd":
            await week.start(name)
            await week.finish()
        assert week.mode("a")._own.loaded.confirmed

    play(tmp_path, script)
    exports = []
    for name in "abcd":
        assert export(tmp_path, node=name) == 0
        exports.append({k: v.tolist() for k, v in load_file(tmp_path / "offline").items()})
    assert all(each == exports[0] for each in exports)
