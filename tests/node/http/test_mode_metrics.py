"""Real modes on the in-memory network: every metric that a mode declares is in its section of the status, in its unit."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any, get_type_hints

import pytest
import trio

from murmura.node.daemon.training.building import build_services
from murmura.node.http.metrics import metric_units
from murmura.node.modes import MODES
from murmura.node.services import ServiceGroup
from murmura.protocols.status.node import Sections
from murmura.swarm.runtime.units import Unit
from testkit.node.nodes import World, invite_of, open_world
from testkit.node.runs import sha256_of_text, write_right_run
from testkit.node.status_types import TypeCheck
from testkit.patience import PATIENCE_S
from testkit.swarm.data.corpus.runs import write_routed_run

NAMES = Path(__file__).parents[1] / "golden" / "metric_names.json"
SECTIONS = NAMES.with_name("section_keys.json")
GOSSIP_RUN = """
name = "g"
mode = "gossip"
[data]
kind = "digits"
partitions = 2
[model]
kind = "mlp"
layers = 2
width = 8
[optimizer]
kind = "sgd"
[training]
batch = 16
steps = 100000
evaluate_every = 5
"""
COLLECTIVE_RUN = GOSSIP_RUN.replace("gossip", "collective")
MOE_RUN = """
name = "m"
mode = "moe"
[data]
pattern = "{text}"
sha256 = "{sha256}"
[model]
layers = 1
width = 8
heads = 2
context = 8
[moe]
grid = [2, 2]
hidden = 8
nodes_to_start = 1
[training]
batch = 2
steps = 100000
"""


def test_the_names_of_metrics_are_the_golden_ones() -> None:
    """Adding one: add it to the golden file. Dashboards of others ask for these: none is renamed or removed."""
    assert sorted(metric_units()) == json.loads(NAMES.read_text())


def run_of(mode: str, world: World) -> str:
    if mode == "pipeline":
        return str(write_right_run(world.folder, stages=1, steps=10_000))
    if mode == "routed":
        return str(write_routed_run(world.folder))
    if mode == "moe":
        write_right_run(world.folder)
        sha256 = sha256_of_text(world.folder)
        return world.run_file(MOE_RUN.format(text=world.folder / "text.txt", sha256=sha256))
    return world.run_file(GOSSIP_RUN if mode == "gossip" else COLLECTIVE_RUN)


async def section_of(world: World, run_file: str, mode: str) -> dict[str, Any]:
    """Train on two nodes until the first one's section has all that the mode declares, and how right its model is."""
    wanted = {metric.key for metric in MODES[mode].metrics}
    first = await world.node(run=run_file, threads=1, nice=0)
    second = await world.node(join=invite_of(first), data=data_of(run_file), threads=1, nice=0)
    await second.joining.run_known.wait()
    for node in (first, second):
        for service in build_services(node):
            world.nursery.start_soon(ServiceGroup.keep_running, node.machine.services, service)
    while True:
        for member in first.machine.services.members:
            section = member.service.status() if member.service.name == mode else {}
            if wanted <= section.keys() and section.get("accuracy", 0.0) is not None:
                return section
        await trio.sleep(0.05)


def data_of(run_file: str) -> str:
    files = (Path(run_file).with_name(name) for name in ("text.txt", "faq.jsonl"))
    return next((str(file) for file in files if file.exists()), "")


@pytest.mark.trio
@pytest.mark.parametrize("mode", sorted(MODES))
def test_what_a_mode_declares_is_in_its_status(mode: str, tmp_path: Path) -> None:
    async def main() -> dict[str, Any]:
        with trio.fail_after(PATIENCE_S):
            async with open_world(tmp_path) as world:
                found = await section_of(world, run_of(mode, world), mode)
                world.nursery.cancel_scope.cancel()
                return found
        raise AssertionError("unreachable")

    began_s = time.monotonic()
    section = trio.run(main)
    passed_s = time.monotonic() - began_s
    # Adding a key: add it to the golden file. Renaming or removing one: raise SCHEMA_VERSION, and say so.
    assert sorted(section) == json.loads(SECTIONS.read_text())[mode]
    assert list(TypeCheck().mismatches(section, get_type_hints(Sections)[mode])) == []
    for metric in MODES[mode].metrics:
        value = section[metric.key]
        values = value if isinstance(value, list) else [value]
        values = [item[metric.column] for item in values] if metric.column else values
        assert all(item is None or isinstance(item, int | float) for item in values), metric.key
        for item in (item * metric.unit.scale for item in values if item is not None):
            match metric.unit:
                case Unit.PERCENT:
                    assert 0.01 < item <= 1.0, f"{metric.key}: ten labels, guessed or learned"
                case Unit.SECONDS | Unit.MILLISECONDS:
                    assert 0.0 <= item < passed_s, f"{metric.key}: longer than this test"
                case Unit.BYTES:
                    assert item == int(item), metric.key
                case Unit.NUMBER:
                    pass
