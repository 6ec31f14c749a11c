"""Who joins a run needs no copy of its text, where whoever has it gives it: in private runs, or when told to."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.data.legacy.documents import read_documents
from testkit.node.collective_runs import play, train, until
from testkit.node.nodes import World, invite_of
from tests.node.text_runs import write_run

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("flag", ["private", "share_text"])
def test_a_joiner_trains_on_text_that_members_give_and_gives_it_itself(
    tmp_path: Path, flag: str
) -> None:
    run_file = write_run(tmp_path)

    async def script(world: World) -> None:
        first = await world.node(
            "one", run=run_file, threads=1, nice=0, **{"private": False, flag: True}
        )
        await train(world, first)
        second = await world.node("two", join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        service = await train(world, second)
        await until(service, lambda status: status["step"])
        assert service.status()["problems"] == []
        while not len(second.transfers.given):  # noqa: ASYNC110 - as a person does
            await trio.sleep(0.01)

    play(tmp_path, script)
    digest = read_run_file(Path(run_file)).data.sha256  # type: ignore[union-attr]
    kept = next(tmp_path.glob("two/runs/*/text"))
    assert read_documents(str(tmp_path / "letters"), bytes_max=1 << 24).data == kept.read_bytes()
    assert digest


def test_text_that_nobody_meant_to_publish_stays_where_it_is(tmp_path: Path) -> None:
    run_file = write_run(tmp_path)

    async def script(world: World) -> None:
        first = await world.node("one", run=run_file, private=False, threads=1, nice=0)
        service = await train(world, first)
        await until(service, lambda status: status["step"])
        second = await world.node("two", join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        joiner = await train(world, second)
        status = await until(joiner, lambda status: status["problems"])
        assert "--data PATH" in status["problems"][0]
        assert len(first.transfers.given) == 0

    play(tmp_path, script)
    assert not list(tmp_path.glob("*/runs/*/*text"))
