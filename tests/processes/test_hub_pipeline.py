"""Real daemons tune a Hub model that none of them has whole, through a recut and without its founder."""

import json
import time
from contextlib import ExitStack, suppress

import pytest

from murmura.node.errors import NodeError
from murmura.node.machine.control.local import LocalNode, stop_all
from testkit.contract.runs import command
from testkit.fakes.local_hub import MODEL
from testkit.node.hub_models import cache, write_sharded
from testkit.node.processes import environment
from testkit.patience import PATIENCE_S
from testkit.swarm.data.corpus.runs import edited, faq, write_rows
from tests.swarm.inputs.data.shards.conftest import serve as serve

pytestmark = pytest.mark.process

NEW = "--lora 2 --stages 3 --batch 2 --passes 100000 --teach skill"
EVAL = "eval", "--limit", "2", "--max-tokens", "3", "--json"


def train_more(node, stages):
    """Wait through restarts for a few steps with this many stages."""
    steps = set()
    deadline_s = time.monotonic() + PATIENCE_S
    while len(steps) < 4:
        assert time.monotonic() < deadline_s, node.tail(30)
        with suppress(NodeError, KeyError):
            section = node.ask("status")["services"]["pipeline"]
            if len(section["members_by_stage"]) == stages and section["synced"]:
                steps.add(section["step"])
        time.sleep(0.2)


def test_members_get_new_layers_from_each_other_and_from_the_hub(tmp_path, tmp_path_factory, serve):
    hub = serve(write_sharded(tmp_path / "model"), kind="model")
    folder = tmp_path_factory.mktemp("h")
    data = write_rows(folder / "faq.jsonl", faq(40))
    run_file = folder / "run.toml"
    written = command(folder / "a", "new", data, "--model", MODEL, *NEW.split()).stdout
    run_file.write_text(edited(written, spares=False))  # every member fetches a stage
    command(folder / "a", "plan", run_file, "--nodes", 3, "--seconds", 1)
    command(folder / "a", "config", "check", run_file)
    command(folder / "a", "eval", run_file, "--list")

    def start(name, *flags):
        environ = environment(folder) | hub.environ(folder / "hub")
        node = LocalNode(folder / name, *flags, "--threads", "1", environ=environ)
        stack.enter_context(node).wait_ready()
        return node

    with ExitStack() as stack:
        founder = start("a", "--run", str(run_file), "--private")
        members = [start(name, "--join", founder.ask("invite")["invite"]) for name in "bc"]
        train_more(members[0], stages=3)
        scores = json.loads(command(folder / "b", *EVAL).stdout)
        assert scores["answers"]["taught"]["right_before"] is not None

        hub.is_down = True
        command(folder / "a", "amend", "--recut", "--stages", 2)
        for node in founder, *members:
            train_more(node, stages=2)
        hub.is_down = False
        command(folder / "a", "leave")
        members.append(start("d", "--join", members[0].ask("invite")["invite"]))
        train_more(members[-1], stages=2)
        stop_all(members)

    command(folder / "b", "export", folder / "tuned")
    for arguments in EVAL, ("export", folder / "merged", "--merged"):
        with pytest.raises(NodeError, match=f"hf download {MODEL}"):
            command(folder / "b", *arguments)
    cache(tmp_path)
    command(folder / "b", "export", folder / "merged", "--merged")
    assert not any("Traceback" in log.read_text() for log in folder.glob("*/log"))
