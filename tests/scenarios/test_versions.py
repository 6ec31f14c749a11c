"""A changed `murmura train` is the next version of its job."""

import json
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.node.machine.host.paths import KEPT_RUN
from murmura.node.stored.exports.destination import exported_run, exported_step
from murmura.node.stored.run_file.reading import read_run_file
from testkit.swarm.huggingface.families import write_family
from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

SHORT = "--tokens 256 --batch 4"
OUTPUT = Path("notes.safetensors")


class Job:
    def __init__(self, world):
        self.world = world
        self.owner = world.node("a")
        self.owner.verb = "train"
        self.data = self.owner.files / "notes.txt"
        self.write(7)

    def write(self, factor):
        self.data.write_text("".join(f"Shelf {n} has {factor * n} tubes.\n" for n in range(400)))

    def start(self, options):
        self.owner.start(f"{self.data} --context 16 {options} --exit-when-done")
        self.first_process = self.owner.daemon

    async def finish(self, code=0):
        await self.world.until(lambda: not self.owner.is_running)
        assert self.owner.exit_code == code, self.owner.daemon
        assert not self.world.errors
        processes = dict.fromkeys((self.first_process, self.owner.daemon))  # it may have restarted
        return "".join(process.stdout + process.stderr for process in processes)

    async def train(self, options=SHORT, code=0):
        self.start(options)
        return await self.finish(code)

    async def runs(self):
        return json.loads(await self.owner.output("runs --json"))["runs"]

    async def meant_by(self, name):
        await self.owner.output(f"export {name} meant.safetensors --force")
        return exported_run(Path("meant.safetensors"))


@pytest.mark.guard
def test_the_name_and_the_output_mean_the_newest_finished_version():
    async def scenario(world):
        job = Job(world)
        await job.train()
        first, weights = exported_run(OUTPUT), OUTPUT.read_bytes()
        job.write(8)
        job.start("--tokens 256 --batch 2 --members 2")
        await world.until(lambda: job.owner.run)
        await job.owner.stop()
        changes = "with changed data, --batch 2 instead of 4, --members 2."
        assert f"Version 2 of notes starts from the beginning, {changes}" in job.owner.daemon.stdout
        assert await job.meant_by("notes") == exported_run(OUTPUT) == first

        assert "is now in notes-v1.safetensors" in await job.train()
        assert Path("notes-v1.safetensors").read_bytes() == weights
        assert await job.meant_by("notes") == exported_run(OUTPUT) != first
        assert await job.meant_by("notes@1") == first
        assert "has finished already" in await job.train()
        table = await job.owner.output("runs")
        assert "* notes@3" in table
        assert "--context 16 --tokens 256 --batch 2 --members 2" in table
        assert "already lead to it" in await job.train(f"{SHORT} --start-over", exit_codes.CONFIG)

        job.write(7)
        assert "those of version 1" in await job.train()
        assert not any("team" in line for line in job.owner.log)
        assert await job.meant_by("notes") == exported_run(OUTPUT) == first
        assert "notes@2 (" in (await job.owner.murmura("runs rm notes@2 --yes")).stderr
        assert "needs a PATH" in (await job.owner.murmura("export notes@3")).stderr
        assert [row["version"] for row in await job.runs()] == [1, 3]
        job.data = job.data.rename("notes.txt")
        assert "has finished already" in await job.train()
        await job.owner.output("runs rm notes --yes")
        assert not await job.runs()

    play(scenario)


@pytest.mark.parametrize("has_record", [True, False])
def test_a_run_that_is_merely_longer_continues(has_record):
    async def scenario(world):
        job = Job(world)
        longer = "--tokens 1280 --batch 4 --lr 0.01"
        await job.train(f"{SHORT} --lr 0.01")
        if not has_record:  # as from an earlier release
            next(job.owner.state_dir.glob("runs/*/version.msgpack")).unlink()
        job.start(longer)
        await world.until(lambda: job.owner.run or not job.owner.is_running)
        run = job.owner.run
        said = await job.finish()
        assert "20 steps instead of 4" in said
        assert "has reached step 4" in said
        assert exported_step(OUTPUT, run) == 20
        assert "has finished already" in await job.train(longer)
        assert "since been extended" in await job.train(f"{SHORT} --lr 0.01", exit_codes.CONFIG)
        assert len(await job.runs()) == 1

    play(scenario)


@pytest.mark.guard
def test_a_job_continues_after_its_folder_and_its_base_have_moved():
    async def scenario(world):
        job = Job(world)
        base = write_family("smollm2", job.owner.files / "base", num_hidden_layers=1)
        tuning = "--lora 2 --batch 4 --lr 0.01 -o tuned"
        await job.train(f"--model {base} {tuning} --tokens 256")
        first = read_run_file(next(job.owner.state_dir.glob(f"runs/*/{KEPT_RUN}")))
        Path("far/away").mkdir(parents=True)
        base = base.rename("far/away/renamed")
        job.data = job.owner.files.rename("far/project") / job.data.name
        longer = f"--model {base} {tuning} --tokens 512"
        assert "8 steps instead of 4" in await job.train(longer)
        assert exported_step(Path("tuned"), first) == 8
        assert "has finished already" in await job.train(longer)
        for number in (2, 3):
            job.write(number)
            assert f"Version {number} of notes" in await job.train(longer)
        assert exported_run(Path("tuned-v1")) == first.run_id

    play(scenario)


def test_a_run_with_amended_data_resumes():
    async def scenario(world):
        job = Job(world)
        await job.train()
        next(job.owner.state_dir.glob("runs/*/version.msgpack")).unlink()
        job.write(8)
        await job.owner.output(f"amend --data {job.data} --steps +3")
        assert "Resuming" in await job.train()
        assert [row["step"] for row in await job.runs()] == [7]

    play(scenario)


@pytest.mark.parametrize("is_split", [False, True])
def test_a_follower_comes_along_on_the_first_invite(is_split):
    async def scenario(world):
        job = Job(world)
        options = f"{SHORT} --members 2 -o result"
        if is_split:
            await Run(world, KINDS["pipeline, all weights"]).write(job.owner)
            options += f" --model {job.owner.files}/first-base --stages 2 --all-weights"
        job.start(options)
        friend = world.node("b")
        friend.verb = "join"
        friend.start(f"{await job.owner.invite()} --follow")
        await job.finish()
        first = model_hash(Path("result"))
        job.write(8)
        assert friend.peer_id.short in (await job.train(options)).partition("can follow")[2]
        assert friend.run.run_id == exported_run(Path("result"))
        assert "notes@2" in await friend.output("runs")
        await friend.output("export notes theirs")
        assert exported_run(Path("theirs")) == friend.run.run_id
        await job.owner.output("export notes@1 again")
        assert model_hash(Path("again")) == first != model_hash(Path("result"))
        await job.owner.output("runs rm notes@1 --yes")
        job.write(9)
        await job.train(options)
        assert friend.run.run_id == exported_run(Path("result"))

    play(scenario)


def has_text(node, text):
    return any(text in file.read_bytes() for file in node.state_dir.rglob("*") if file.is_file())


@pytest.mark.guard
@pytest.mark.parametrize("change", ["version", "amendment"])
@pytest.mark.parametrize("has_visited", [False, True])
def test_an_old_invite_opens_no_new_data(change, has_visited):
    async def scenario(world):
        job = Job(world)
        job.owner.start(f"{job.data} --context 16 {SHORT} --members 2 --stay")
        invite = await job.owner.invite()
        friend, holder = world.node("b"), world.node("c")
        friend.start(f"--join {invite} --follow")
        await world.until(lambda: job.owner.progress.finished and friend.progress.finished)
        if has_visited:
            holder.start(f"--join {invite} --follow")
            await world.until(lambda: has_text(holder, b"Shelf 1 has 7 tubes"), 60)
        job.write(4711)
        if change == "version":
            await job.owner.stop()
            job.owner.start(f"{job.data} --context 16 {SHORT} --members 2 --stay")
        else:
            done = await job.owner.murmura(f"amend --data {job.data} --steps +3")
            assert friend.peer_id.short in done.stderr.partition("get the new data")[2]
        await world.until(lambda: has_text(friend, b"has 4711 tubes"), 120)
        if not has_visited:
            holder.start(f"--join {invite} --follow")
        assert not await world.within(60, lambda: has_text(holder, b"has 4711 tubes"))
        if change == "version":
            await holder.stop()
            holder.start(f"--join {await job.owner.invite()}")
        else:
            await job.owner.output(f"amend --allow {holder.peer_id}")
        await world.until(lambda: has_text(holder, b"has 4711 tubes"), 400)

    play(scenario)


@pytest.mark.guard
@pytest.mark.parametrize("obstacle", ["ban", "start over", "public"])
def test_the_next_version_stays_closed_to(obstacle):
    async def scenario(world):
        job = Job(world)
        options = f"{SHORT} --members 2"
        job.start(options + " --public --share-text" * (obstacle == "public"))
        friend = world.node("b")
        friend.verb = "join"
        friend.start(f"{await job.owner.invite()} --follow")
        await job.finish()
        if obstacle == "ban":
            await job.owner.output(f"amend --ban {friend.peer_id}")
        job.write(8)
        job.start(options + " --start-over" * (obstacle == "start over"))
        assert not await world.within(40, lambda: any(friend.state_dir.glob("teams/*")))
        assert job.owner.is_running

    play(scenario)
