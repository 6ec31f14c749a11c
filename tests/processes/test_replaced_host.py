"""Real daemons on slow links replace the hosts of a pipeline of two stages."""

import re

import pytest

from murmura.protocols.ids import PeerID
from testkit.contract.launcher import SLOW_STEPS
from testkit.contract.members import Member
from testkit.contract.runs import command
from testkit.node.processes import daemons
from testkit.processes.homes import PORT, ROUTERS, missing, open_homes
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


@pytest.mark.skipif(bool(missing()), reason=f"homes behind routers: {missing()}")
def test_a_spare_replaces_a_killed_host_on_shaped_links(tmp_path_factory):
    folder = tmp_path_factory.mktemp("h")
    model = write_family("smollm2", folder / "model", num_hidden_layers=4)
    letters = write_letters(folder / "letters")
    # With one microbatch per step, no replica can shorten it.
    options = NEW.replace("--batch 2", "--batch 1").split()
    text = command(folder / "0", "new", letters, "--model", model, *options).stdout
    (folder / "run.toml").write_text(text)
    with open_homes(*["forwarding"] * 3, delay_ms=20) as homes, daemons() as started:

        def start(home, *flags):
            shape = "tc qdisc replace dev wan root tbf rate 5mbit burst 32k latency 100ms"
            homes.run(f"router of {home}", shape)
            member = Member(folder / str(len(started)), "pipeline", started, homes.namespace(home))
            address = f"--announce=/ip4/{ROUTERS[home]}/tcp/{PORT}"
            member.start(*flags, f"--listen=/ip4/0.0.0.0/tcp/{PORT}", address)
            return member

        founder = start("left", folder / "run.toml", "--private", "--stage", 0)
        invite = founder.json("invite")["invite"]
        host = start("right", "--join", invite, "--stage", 1)
        host.until_past(1)
        spare = start("third", "--join", invite)
        waiting = spare.until(lambda section: (section["copies"] or {}).get("step"))
        assert (waiting["role"], waiting["members_by_stage"]) == ("spare", [1, 1])
        host.daemon.close()
        stalled = spare.until(lambda section: section["stage"] == 1)
        assert spare.until_past(stalled["step"] + 2)["members_by_stage"] == [1, 1]
        assert not any("Traceback" in daemon.log.read_text() for daemon in started)
