"""Real daemons on slow links replace the hosts of a pipeline of two stages."""

import re

import pytest

from murmura.protocols.ids import PeerID
from testkit.contract.launcher import SLOW_STEPS
from testkit.contract.members import Member
from testkit.contract.runs import command
from testkit.node.processes import daemons
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import write_letters

pytestmark = pytest.mark.process

NEW = "--lora 16 --stages 2 --context 16 --batch 2 --tokens 10M --base-bits 32"
LINK = ("--upload-mbit-s", 1)


def test_the_founder_leaves_and_then_the_host_with_the_quorum_crashes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("h")
    model = write_family("smollm2", folder / "model", num_hidden_layers=4)
    letters = write_letters(folder / "letters")
    text = command(folder / "0", "new", letters, "--model", model, *NEW.split()).stdout
    (folder / "run.toml").write_text(text)
    with daemons() as started:
        founder, second, third, fourth = (
            Member(folder / str(n), "pipeline", started) for n in range(4)
        )

        def join(member, through, *flags):
            member.start("--join", through.json("invite")["invite"], *flags)
            (member.state_dir / SLOW_STEPS).touch()

        founder.start(folder / "run.toml", "--private", *LINK)
        join(second, founder)
        second.until_past(3)
        left = founder.command("leave")
        step = founder.stored_step()
        assert re.search(r"handing over (stage 0|this stage)", left.stderr)
        assert f"handed over stage 0 at step {step:,}" in left.stdout
        join(third, second)
        third.until_past(step + 8)
        assert not second.until(bool)["warnings"]

        lost, survivor = sorted(
            (second, third), key=lambda member: PeerID.from_text(member.json("id")["peer_id"])
        )
        survivor.until(lambda section: (section["copies"]["step"] or 0) >= step)
        lost.daemon.close()
        stalled = survivor.until(lambda section: "resume --force" in str(section["waiting_for"]))
        survivor.command("resume", "--force")
        join(fourth, survivor, "--model", model)
        fourth.until_past(stalled["step"] + 2)
        assert not any("Traceback" in daemon.log.read_text() for daemon in started)
