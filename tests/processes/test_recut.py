"""Real daemons continue a pipeline on other stages."""

import re
from contextlib import suppress

import pytest

from murmura.node.errors import NodeError
from murmura.node.machine.control.local import stop_all
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.pipeline.recovery.journal import JOURNAL, last_record
from murmura.swarm.pipeline.reference import train_reference
from murmura.swarm.pipeline.trainer.data import load_dataset
from testkit.contract.launcher import SLOW_STEPS
from testkit.contract.members import Member
from testkit.contract.runs import command
from testkit.node.processes import daemons
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import write_letters

pytestmark = pytest.mark.process

NEW = "--lora 2 --stages 3 --context 16 --batch 2 --lr 0.05 --tokens 10M --base-bits 32"


class Team:
    """Three members of an endless run, whose only validation is that of step 0."""

    def __init__(self, folder, started):
        self.folder = folder
        self.members = [Member(folder / str(n), "pipeline", started) for n in range(3)]
        self.owner = self.members[0]
        model = write_family("smollm2", folder / "model", num_hidden_layers=4)
        letters = write_letters(folder / "letters")
        text = command(folder / "0", "new", letters, "--model", model, *NEW.split()).stdout
        (folder / "run.toml").write_text(text.replace('= "int8"', '= "exact"'))
        self.owner.start(folder / "run.toml", "--private", "--stage", 0)
        (self.owner.state_dir / SLOW_STEPS).touch()
        invite = self.owner.json("invite")["invite"]
        for stage in (1, 2):
            self.members[stage].start("--join", invite, "--stage", stage)
        self.owner.until_past(8)

    def amend(self, *options):
        """Return the step at which the amendment starts, once all members have trained beyond it."""
        entries = self.owner.json("amend", *options)["amendments"]
        for member in self.members:
            member.until_status(lambda s: s["services"]["amendments"]["applied"] == entries)
            member.until_past(entries[-1]["step"] + 5)
        return entries[-1]["step"]

    def check_loss_is_that_of_one_process(self):
        section = self.owner.until(lambda section: section["loss"])
        run = read_run_file(self.folder / "run.toml")

        def compare(step, loss):
            if step == section["step"]:
                assert section["loss"] == pytest.approx(loss, abs=1e-4)
                raise StopIteration

        with suppress(StopIteration):
            train_reference(run, load_dataset(run), on_step=compare)

    def exported_step(self, *options):
        return self.members[-1].json("export", self.folder / "export", *options)["step"]


@pytest.fixture
def team(tmp_path_factory):
    with daemons() as started:
        yield Team(tmp_path_factory.mktemp("r"), started)
        assert not any("Traceback" in daemon.log.read_text() for daemon in started)


def test_a_recut_keeps_every_step_the_optimizer_state_and_the_best_model(team):
    owner = team.owner
    for member in team.members:
        member.until(lambda section: all(row["busy_share"] for row in section["stages"]))
    assert re.search(r"stage 0 +this node: layer.*busy", owner.command("status").stdout)
    with pytest.raises(NodeError, match="at most 3 stages"):
        owner.command("amend", "--recut", "--stages", 4)

    step = team.amend("--recut", "--stages", 2)
    (journal,) = owner.state_dir.glob(f"**/earlier/*/{JOURNAL}")
    assert last_record(journal).step == step
    assert sorted(owner.until(bool)["members_by_stage"]) == [1, 2]
    team.check_loss_is_that_of_one_process()
    assert team.exported_step() > step
    assert team.exported_step("--best") == 0

    assert team.amend("--rewind", step) == step
    assert set(stop_all(member.daemon for member in team.members).values()) == {0}
    assert team.exported_step("--best") == 0


def test_the_others_continue_after_a_handover_and_the_last_one_after_a_crash(team):
    owner = team.owner
    leaver = team.members.pop(1)
    peer = leaver.json("id")["peer_id"]
    leaver.command("leave")
    for member in team.members:
        section = member.until(lambda section: not section["stages"][1]["hosts"])
        assert (section["bottleneck"]["peer_id"], section["stages"][1]["copies"] > 0) == (
            peer,
            True,
        )
    assert "murmura amend --recut" in section["bottleneck"]["text"]

    handed_over = leaver.stored_step()
    assert team.amend("--recut") == handed_over
    assert owner.until(bool)["members_by_stage"] == [1, 1]
    team.check_loss_is_that_of_one_process()

    copied = owner.until(lambda section: section["copies"]["step"])["copies"]["step"]
    team.members.pop().daemon.close()
    owner.until(lambda section: (section["bottleneck"] or {}).get("kind") == "missing_host")
    assert team.amend("--recut") >= copied
    assert team.exported_step("--best") == 0
