"""Only `--force` destroys what a run did not write."""

from dataclasses import replace
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.node.stored.exports.destination import exported_run
from testkit.world.kinds import KINDS, NEXT_KIND, Run
from testkit.world.world import play

pytestmark = [pytest.mark.slow, pytest.mark.guard]

FORCED = ("notes.txt", "first.safetensors", "second.safetensors")
TUNING = replace(
    KINDS["collective, shards"],
    options="--model base --lora 2 --context 16 --batch 2",
    keys={"training.steps": 4, "training.tokens": None, "training.passes": None},
    data="text",
    is_pretrained=True,
)


async def finish(world, kind, name, path):
    owner = world.node("a")
    await Run(world, kind, name).found(owner, f"--export {path} --exit-when-done")
    await world.until(lambda: not owner.is_running)
    assert owner.exit_code == 0, owner.daemon
    return owner


def contents():
    return {file: file.read_bytes() for file in Path("out").rglob("*") if file.is_file()}


def test_no_command_replaces_a_foreign_file_or_another_runs_model():
    async def scenario(world):
        Path("out/folder").mkdir(parents=True)
        for name in ("notes.txt", "notes.gguf", "folder/notes.txt"):
            Path("out", name).write_text("The only copy.")
        await finish(world, NEXT_KIND, "first", "out/first.safetensors")
        owner = await finish(world, NEXT_KIND, "second", "out/second.safetensors")
        before = contents()
        for command in (
            "export",
            "export second",
            "checkpoints export --run second",
            "run --export",
        ):
            for name in ("notes.txt", "notes.gguf", "folder", "first.safetensors"):
                refusal = await owner.murmura(f"{command} out/{name}")
                assert refusal.code == exit_codes.CONFIG, refusal
                assert f"out/{name}" in refusal.stderr
        assert "RUN PATH" in (await owner.murmura("export first")).stderr
        assert contents() == before

        await owner.output("export out/second.safetensors")
        await owner.output("export out/notes.txt --force")
        await owner.output("checkpoints export out/first.safetensors --run second --force")
        assert len({exported_run(Path("out", name)) for name in FORCED}) == 1

    play(scenario)


def test_a_repeated_export_keeps_the_files_that_the_user_has_edited():
    async def scenario(world):
        Path("out").mkdir()
        owner = await finish(world, TUNING, "first", "out/tuned")
        await owner.output("export out/tuned.gguf")
        for path in ("out/tuned", "out/tuned.gguf"):
            await owner.output(f"export {path}")
        assert not list(Path("out").rglob("*.kept*"))

        edited = [Path("out/tuned/tokenizer_config.json"), Path("out/tuned.Modelfile")]
        for edition in (b"\n", b"\n\n"):
            for file, path in zip(edited, ("out/tuned", "out/tuned.gguf"), strict=True):
                file.write_bytes(text := file.read_bytes() + edition)
                assert "kept as" in (await owner.murmura(f"export {path}")).stderr
                assert text != file.read_bytes()
                assert text in contents().values()
        assert len(list(Path("out").rglob("*.kept*"))) == 4

        card = Path("out/tuned/README.md")
        card.write_bytes(card.read_bytes().replace(b"\n", b"\r\n") + b"A note below.")
        assert "kept as" not in (await owner.murmura("export out/tuned")).stderr
        card.write_bytes(text := card.read_bytes().replace(b"- Steps:", b"- A note within. Steps:"))
        await owner.output("export out/tuned")
        assert card.with_name("README.md.kept").read_bytes() == text != card.read_bytes()

    play(scenario)


def test_a_teams_next_run_is_saved_beside_the_model_of_the_first():
    async def scenario(world):
        Path("out").mkdir()
        (owner,) = await Run(world, NEXT_KIND).start(a="--export out/model.safetensors")
        await world.until(Path("out/model.safetensors").exists)
        first = contents()
        await (second := Run(world, NEXT_KIND, "second")).write(owner)
        await owner.output(f"team add {second.file}")
        await world.until(Path("out/second.safetensors").exists)
        assert exported_run(Path("out/second.safetensors")) == owner.run.run_id
        assert first.items() <= contents().items()

    play(scenario)
