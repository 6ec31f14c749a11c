"""Real daemons with emulated steps repeat no row of a sharded corpus."""

import os
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from benchmarks.pretraining import daemons
from benchmarks.pretraining.steps import STEPS, read_steps, tokens_repeated
from benchmarks.utilization.records import RECORDS, SAMPLE_S
from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.kinds.opening import open_text
from testkit.fakes.local_hub import published_hashes
from testkit.swarm.data.shards.corpora import write_corpus, write_tokenizer
from tests.processes.amending import until

pytestmark = pytest.mark.process

TRACED = (sys.executable, "-m", "benchmarks.pretraining.traced")


@pytest.fixture
def options(tmp_path):
    return "--size", "100k", "--tokenizer", str(write_tokenizer(tmp_path / "tokenizer"))


def test_a_late_and_killed_peer_fetches_from_the_hub(tmp_path_factory, options):
    folder = tmp_path_factory.mktemp("s")
    corpus = write_corpus(folder / "corpus", 60, "jsonl.gz", count=2500)
    case = daemons.Case(
        corpus=corpus, hashes=published_hashes(corpus), options=(*options, "--passes", "0.9")
    )
    with ExitStack() as stack:
        scenario = daemons.Scenario(folder / "n", case, stack)
        scenario.create()
        scenario.found()
        figures = scenario.share(20)
    assert figures["tokens_repeated"] == 0
    assert figures["joiner_download_share"] < 0.5


def test_a_repaired_shard_a_resume_and_an_amendment_continue_the_pass(tmp_path_factory, options):
    """One node, because a trace cannot tell which work of several was discarded with a fork."""
    folder = tmp_path_factory.mktemp("s")
    corpus, run_file = write_corpus(folder / "corpus", 12, count=200), folder / "run.toml"
    environ = {**os.environ, "MURMURA_STATE_DIR": str(folder / "a"), SAMPLE_S: "0.01"}
    environ |= {RECORDS: str(folder / "records"), STEPS: str(folder / "steps")}
    new = [*MURMURA, "new", str(corpus), *options, "--passes", "0.7", "--batch", "8"]
    run_file.write_bytes(subprocess.check_output(new, env=environ))
    text = open_text(read_run_file(run_file))
    late = corpus / text.store.shards[text.order.shards_in(1)[0]].name
    original = late.read_bytes()
    late.write_bytes(original.replace(b"1", b"2"))
    start = partial(
        LocalNode, folder / "a", "--run", str(run_file), environ=environ, command=TRACED
    )

    with start() as node:
        stalled = training(node, lambda found: found["waiting_for"] and found["problems"])
        assert f"{late} is damaged" in stalled["problems"][0]
        late.write_bytes(original)
        training(node, lambda found: found["step"] > stalled["step"] and not found["problems"])
        assert node.stop() == 0
    with start() as node:
        steps = training(node, lambda found: found["finished"])["steps"]
        amend = [*MURMURA, "amend", "--passes", "+0.2", "--runtime-dir", str(folder / "a" / "run")]
        subprocess.run(amend, env=environ, check=True)
        steps = training(node, lambda found: found["finished"] and found["steps"] > steps)["steps"]
    traced = read_steps(folder / "steps")
    assert sum(len(step.rows) for step in traced) == 8 * steps
    assert tokens_repeated(traced) == 0


def training(node, wanted):
    def section(status):
        return status["services"]["collective"]

    return section(until(node, lambda status: wanted(section(status))))
