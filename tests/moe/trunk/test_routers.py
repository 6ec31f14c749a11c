"""Each router in a run: its ID, and whole nodes that train, export and start from a checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

import pytest
import torch
from safetensors.torch import load_file

import murmura
from murmura.moe.trunk.model import build_local
from murmura.node.errors import NodeError
from murmura.protocols.moe.settings import MoeSpec, Router
from murmura.protocols.run import (
    ByteTransformerSpec,
    RunSpec,
    run_from_canonical_bytes_untrusted,
    run_from_plain,
)
from testkit.node import short_runs as final
from testkit.node.collective_runs import finished, play, until

TABLE = final.TABLES["moe"]


def run_with(**table: object) -> RunSpec:
    data = {"pattern": "text", "sha256": "0" * 64}
    return run_from_plain({"name": "run", "mode": "moe", "data": data, "moe": table})


def test_the_default_router_keeps_the_id_of_earlier_runs() -> None:
    earlier = "50788df99e7c41e45e64cfe864ab809c25e0385c0fcf7b7aa867a9e0914b562f"
    assert str(run_with().run_id) == str(run_with(router="top-k").run_id) == earlier


@pytest.mark.parametrize("router", ["x-moe", "compete"])
def test_another_router_is_hashed_and_reaches_other_peers(router: str) -> None:
    run = run_with(router=router)
    assert run.run_id != run_with().run_id
    assert run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id) == run


@pytest.mark.sampled
@pytest.mark.parametrize("route", ["token", "sample"])
@pytest.mark.parametrize(
    ("router", "scores", "k"),
    [
        *((router, "product", 2) for router in get_args(Router)),
        pytest.param("top-k", "cosine", 2, marks=pytest.mark.slow),
        pytest.param("compete", "cosine", 2, marks=pytest.mark.slow),
        ("x-moe", "product", 1),
    ],
)
def test_both_exports_have_the_loss_of_the_trained_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, router: str, scores: str, k: int, route: str
) -> None:
    keys = f'k = {k}\nrouter = "{router}"\nscores = "{scores}"\nroute = "{route}"'
    monkeypatch.setitem(final.TABLES, "moe", TABLE.replace("k = 2", keys))
    status = final.finish(tmp_path, "moe")
    assert final.export(tmp_path) == 0
    final.assert_equals_live(tmp_path)
    assert final.measured_loss(tmp_path) == pytest.approx(status["held_out_loss"], abs=1e-4)
    assert murmura.load_model(tmp_path / "offline").generate("1 2", length=4).startswith("1 2")
    model = ByteTransformerSpec(layers=2, width=16, heads=2, context=16)
    spec = run_with(grid=[2, 2], hidden=16, router=router, scores=scores).settings(MoeSpec)
    trained = load_file(tmp_path / "live")
    for name, initial in build_local(model, spec, 0).named_parameters():
        assert ".gate." not in name or not torch.equal(trained[name], initial), name


def test_a_run_starts_from_a_checkpoint_of_its_router_and_explains_a_mismatch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start: dict[str, Any] = {}

    def write(router: str, steps: int) -> None:
        monkeypatch.setitem(final.TABLES, "moe", f'{TABLE}\nrouter = "{router}"\n')
        final.write_run(tmp_path, "moe", steps=steps, lr=1e-9 if start else 1e-2)
        if start:
            with (tmp_path / "run.toml").open("a") as file:
                file.write("[start]\n" + "".join(f"{k} = {v!r}\n" for k, v in start.items()))

    async def train(world: Any) -> None:
        _, service = await final.start(world, "one")
        await until(service, finished)
        name = "second" if start else "first"
        facts = await service.export(tmp_path / name, {"checkpoint": not start})
        start.update(facts.get("start", {}))
        await service.drain(4.0)

    async def mismatch(world: Any) -> None:
        with pytest.raises(NodeError, match=r'the checkpoint needs moe\.router = "x-moe"'):
            await final.start(world, "one")

    async def late_mismatch(world: Any) -> None:
        _, service = await final.start(world, "one")
        status = await until(service, lambda status: status["problems"])
        assert "moe.router" in status["data_problem"]

    for steps in (3, 4):
        write("x-moe", steps)
        play(tmp_path, train)
    torch.testing.assert_close(load_file(tmp_path / "second"), load_file(tmp_path / "first"))
    write("top-k", 4)
    play(tmp_path, mismatch)
    # A node that has to fetch the checkpoint cannot check it in advance.
    monkeypatch.setattr("murmura.node.daemon.training.building.start_lines", lambda *args: [])
    play(tmp_path, late_mismatch)
