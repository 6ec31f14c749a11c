"""docs/pretraining.md: two nodes pretrain on a corpus that neither can cache."""

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import finish, stop
from tests.journeys.corpus import transformers_loss, write_corpus

pytestmark = pytest.mark.process

CACHE_BYTES = 10**6


@pytest.mark.parametrize(
    "flags",
    [pytest.param("--members 2", marks=pytest.mark.journey), "--stages 2 --lr 0.01"],
    ids=["collective", "pipeline"],
)
def test_two_machines_pretrain_on_more_than_they_cache(machines, flags):
    new, plan, train, generate = commands("docs/pretraining.md", "At real size")
    *_, join = commands("README.md", "Quick start")
    founder, joiner = machines
    text = write_corpus(founder.home / "corpus")
    assert len(text) > 2 * CACHE_BYTES
    for machine in machines:
        machine.environment["MURMURA_SHARD_CACHE_MB"] = str(CACHE_BYTES // 10**6)

    small = f"50k --passes 0.6 --batch 8 {flags}"
    founder.run(new.replace("150M", small))
    founder.run(plan)
    first = founder.start(train.replace("150M", f"{small} --stay"))
    second = joiner.start(f"{join} --yes --stay", first.invite())
    reported = finish(first, second)

    fetched = joiner.training()["shards"]
    assert fetched["downloaded_bytes"] > 0
    assert fetched["tokens_left_out"] < 0.1 * fetched["tokens_read"]
    for machine in machines:
        (cache,) = machine.home.glob("**/runs/*/shards")
        assert sum(path.stat().st_size for path in cache.iterdir()) <= CACHE_BYTES
    first.expect("Saved: ")
    founder.run("murmura export model.gguf")
    stop(first, second)
    assert transformers_loss(founder, text) == pytest.approx(reported, abs=1e-3)
    assert reported < 1.5  # untrained: ln 320 = 5.8
    continued = founder.run(generate.replace("The sea", "Dear friend,") + " --temperature 0")
    assert "the apples are ripe" in continued
