"""What programs of others may import, and what it must still have: the face, the seam of a mode."""

from __future__ import annotations

import importlib
import pkgutil
import subprocess
import sys
from typing import Final

import pytest

from murmura.protocols.earlier_names import MOVED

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
    assert importlib.import_module(earlier) is importlib.import_module(MOVED[earlier])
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
        ("protocols.pipeline.announcements", "Gossip", "Announcer"),
        ("protocols.pipeline.calls", "HandedCall", "DirectCall"),
        ("protocols.pipeline.leases:Leases", "deal", "assign"),
        ("protocols.pipeline.view:View", "newcomers", "joiners"),
        ("swarm.collective.holder:Holder", "difference", "outer_gradient"),
        ("swarm.collective.holder:Holder", "goes_on", "resume_local"),
        ("swarm.pipeline.second_opinion", "SecondOpinion", "SpotChecker"),
    ],
)
def test_a_renamed_object_keeps_its_earlier_name(owner: str, earlier: str, present: str) -> None:
    found = pkgutil.resolve_name(owner)
    assert getattr(found, earlier) is getattr(found, present)
