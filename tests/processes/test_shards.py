"""Real daemons with emulated steps repeat no row of a sharded corpus."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from benchmarks.pretraining import daemons
from benchmarks.pretraining.local_hub import published_hashes
from benchmarks.pretraining.steps import STEPS, read_steps, tokens_repeated
from benchmarks.utilization.records import RECORDS, SAMPLE_S
from murmura.node.control.local import MURMURA, LocalNode
from murmura.node.run.file import read_run_file
from murmura.swarm.data.shards.opening import open_shards
from tests.processes.test_amendments import until
from tests.swarm.data.shards.corpora import write_corpus, write_tokenizer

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


def test_a_resume_a_repaired_shard_and_an_amendment_continue_the_pass(tmp_path_factory, options):
    folder = tmp_path_factory.mktemp("s")
    corpus, run_file = write_corpus(folder / "corpus", 12, count=200), folder / "run.toml"
    environ = {**os.environ, "MURMURA_STATE_DIR": str(folder / "a"), SAMPLE_S: "0.002"}
    environ[RECORDS] = str(folder / "records")
    new = [*MURMURA, "new", str(corpus), *options, "--passes", "0.5", "--batch", "8"]
    run_file.write_bytes(subprocess.check_output([*new, "--members", "2"], env=environ))

    def start(name, *flags):
        own = environ | {STEPS: str(folder / f"{name}.steps")}
        node = stack.enter_context(LocalNode(folder / name, *flags, environ=own, command=TRACED))
        node.wait_ready()
        return node

    def training(node, wanted):
        return until(node, lambda status: wanted(status["services"]["collective"]))["services"][
            "collective"
        ]

    def start_both():
        first = start("a", "--run", str(run_file), "--private")
        return first, start("b", "--join", first.ask("invite")["invite"])

    text = open_shards(read_run_file(run_file))
    late = corpus / text.store.shards[text.order.shards_in(1)[0]].name
    original = late.read_bytes()
    late.write_bytes(original.replace(b"1", b"2"))
    with ExitStack() as stack:
        nodes = start_both()
        for node in nodes:
            stalled = training(node, lambda found: late.name in str(found.get("problems")))
            assert not stalled["finished"]
        late.write_bytes(original)
        training(nodes[1], lambda found: found["step"] > stalled["step"] and not found["problems"])
        for node in nodes:
            assert node.stop() == 0
        nodes = start_both()
        steps = training(nodes[1], lambda found: found.get("finished"))["steps"]
        amend = [*MURMURA, "amend", "--passes", "+0.1", "--runtime-dir", str(folder / "a" / "run")]
        subprocess.run(amend, env=environ, check=True)
        training(nodes[1], lambda found: found.get("finished") and found["steps"] > steps)
    traced = [read_steps(folder / f"{name}.steps") for name in "ab"]
    assert all(traced)
    assert sum(len(step.rows) for own in traced for step in own) > 0.55 * text.order.pass_rows
    assert tokens_repeated(step for own in traced for step in own) == 0
