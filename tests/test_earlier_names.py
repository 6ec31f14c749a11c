"""What programs of others may import, and what it must still have: the face, the seam of a mode."""

from __future__ import annotations

import dataclasses
import importlib
import pkgutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from murmura.protocols.earlier_names import MOVED, RENAMED, present_name
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.whole_model.own_model import OwnModel
from testkit.swarm.collective.replicas import born

RELIED_ON: Final = {
    "moe.script": "experts_run",
    "murmura": "DiLoCo Gossip Invite NodeError Optimizer RemoteMixtureOfExperts RunSpec Server Swarm experts_run join"
    " read_invite read_run_file script_run status_of",
    "node.cli": "main",
    "node.cli.entry": "run",
    "node.embedded": "Swarm join",
    "node.errors": "NodeError",
    "node.experts": "RemoteMixtureOfExperts Server",
    "node.light.ask": "status_of",
    "node.modes": "register",
    "node.optimizer": "Optimizer script_run",
    "node.runfile": "read_run_file",
    "protocols.claims": "choose_partition",
    "protocols.collective.settings": "CollectiveSpec",
    "protocols.core": "Tick",
    "protocols.errors": "LocalProtocolError RemoteProtocolError",
    "protocols.experts.spec": "MoeSpec",
    "protocols.frames": "Limits",
    "protocols.gossip.gossip": "Gossip",
    "protocols.gossip.settings": "GossipSpec",
    "protocols.ids": "PeerID RunID",
    "protocols.invite": "Invite invite_from_text",
    "protocols.run": "RunSpec run_from_plain",
    "protocols.run.pipeline": "PipelineSpec pipeline_of",
    "protocols.run.tables": "TABLES register_table",
    "protocols.schema": "Range SchemaError Size decode encode",
    "swarm.averaging.all_reduce": "Averager",
    "swarm.calls": "Answer CallError CallTimeoutError Caller Incoming PeerUnreachableError Refusal",
    "swarm.driver": "Driver",
    "swarm.endpoints": "Endpoint Endpoints",
    "swarm.gossip.info": "INFO",
    "swarm.gossip.mode": "GossipMode",
    "swarm.hosting.compute": "ComputeThread",
    "swarm.hosting.module": "HostedModule",
    "swarm.learner.learner": "Learner",
    "swarm.measuring": "Measured",
    "swarm.mode": "ExportRefusedError Keeper Life Mode Progress RunContext",
    "swarm.mode_info": "Forecast Metric ModeInfo Wishes",
    "swarm.models.contract": "StageModule",
    "swarm.presence": "Presence",
    "swarm.resources": "Resources",
    "swarm.state.part": "Part",
}
"""Module -> names, as of the first release. Only added to."""


@pytest.mark.parametrize("module", RELIED_ON)
def test_what_programs_rely_on_is_where_they_look(module: str) -> None:
    found = importlib.import_module(module)
    for name in RELIED_ON[module].split():
        assert getattr(found, name) is not None


@pytest.mark.parametrize("earlier", MOVED)
def test_a_module_is_the_same_under_its_earlier_name(earlier: str) -> None:
    for prefix in ("", "murmura."):
        assert importlib.import_module(prefix + earlier) is importlib.import_module(MOVED[earlier])
    assert importlib.import_module(MOVED[earlier]).__name__ == f"murmura.{MOVED[earlier]}"


def test_an_earlier_name_is_found_before_anything_else_is_loaded() -> None:
    program = "from protocols.ledger.view import Record; print(Record.__module__)"
    shown = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout
    assert shown.strip() == "murmura.protocols.pipeline.view"


def test_what_never_was_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("protocols.ledger.nothing")


@pytest.mark.parametrize(
    ("owner", "earlier", "present"),
    [
        ("protocols.pipeline.leases:Leases", "deal", "assign"),
        ("protocols.pipeline.view:View", "newcomers", "joiners"),
        ("swarm.pipeline.second_opinion", "SecondOpinion", "SpotChecker"),
    ],
)
def test_a_renamed_object_keeps_its_earlier_name(owner: str, earlier: str, present: str) -> None:
    found = pkgutil.resolve_name(owner)
    assert getattr(found, earlier) is getattr(found, present)


@pytest.mark.parametrize("earlier", RENAMED)
def test_a_renamed_or_moved_object_is_found_in_its_module(earlier):
    module, present = earlier.partition(":")[0], RENAMED[earlier]
    present = present if ":" in present else f"{module}:{present}"
    assert pkgutil.resolve_name(f"murmura.{earlier}") is pkgutil.resolve_name(f"murmura.{present}")
    assert not hasattr(importlib.import_module(f"murmura.{module}"), "never_there")


def test_a_module_that_has_left_a_moved_package_is_imported_from_it():
    program = "from murmura.node.run import file; print(file.read_run_file.__name__)"
    assert subprocess.check_output([sys.executable, "-c", program]).strip() == b"read_run_file"


@pytest.mark.parametrize("commit", ["54ddfb1085ad", "b028b7d1c097"])
def test_every_released_module_can_still_be_found(commit):
    listing = subprocess.run(
        ["git", "ls-tree", "-r", "--name-only", commit, "node", "swarm", "moe", "protocols"],
        cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False,
    )  # fmt: skip
    if listing.returncode:
        pytest.skip("this checkout lacks the release's commit")
    paths = [path.removesuffix(".py") for path in listing.stdout.split() if path.endswith(".py")]
    assert len(paths) > 700
    root = Path(__file__).parents[1]
    for path in paths:
        name = path.removesuffix("/__init__").replace("/", ".")
        place = root / (present_name(name) or name).replace(".", "/")
        assert place.with_suffix(".py").is_file() or (place / "__init__.py").is_file(), name


def test_a_class_accepts_the_earlier_names_of_arguments_and_attributes():
    required = ("run", "signer", "verify", "host", "directory", "guard", "rates", "run_key")
    required += ("founding", "folder", "refuses_work", "rng", "unix_s")
    context = RunContext(**dict.fromkeys(required), wishes=1, life=2, keeper=3)
    assert (context.options, context.lifecycle, context.checkpoints) == (1, 2, 3)
    context = dataclasses.replace(context, life=4)
    assert (context.wishes, context.life, context.keeper) == (1, 4, 3)

    replica = born()
    assert (replica.difference, replica.goes_on) == (replica.outer_gradient, replica.resume_local)
    assert OwnModel(keeper=3, part="model", steps=1, unix_s=float)._checkpoints == 3


def test_a_part_accepts_both_orders_of_its_arguments():
    first = ("model", 1, None, None, None, None, (), None)
    assert Part(*first, 64) == Part(*first, cadence_bytes=64)
    assert Part(*first, list, 64) == Part(*first, base=list, cadence_bytes=64)
