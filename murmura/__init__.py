"""Murmura's Python API.

    attach, Attachment       make any torch optimizer take part in a run
    TrainerCallback          make a `transformers.Trainer` take part in a run
    join, Swarm              join a run from a script, without a daemon
    Optimizer                wrap a torch optimizer so that its model is averaged with the peers'
    DiLoCo, Gossip           averaging strategies: the `[collective]` and `[gossip]` run-file tables
    OuterMethod, BlockCodec  base classes for a new outer method and its compression
    register_method          make an outer method available by name
    script_run               define a run for scripts that train the same model
    Server                   host a script's modules as experts
    RemoteMixtureOfExperts   an `nn.Module` whose experts run on other machines
    experts_run              define a run for scripts that host and call experts
    read_run_file, RunSpec   run files
    read_invite, Invite      invites
    load_model               load an export to generate text
    status_of                query the status of a remote node
    NodeError                an error that the user can correct

Names are imported on first use, so that querying a node does not load torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from murmura.protocols.version import __version__ as __version__

if TYPE_CHECKING:
    from murmura.moe.script import experts_run
    from murmura.node.commands.results.model_file import open_model as load_model
    from murmura.node.commands.script.attach import Attachment, attach
    from murmura.node.commands.script.experts import RemoteMixtureOfExperts, Server
    from murmura.node.commands.script.join import Swarm, join
    from murmura.node.commands.script.optimizer import Optimizer, script_run
    from murmura.node.commands.script.trainer import TrainerCallback as TrainerCallback
    from murmura.node.errors import NodeError
    from murmura.node.machine.light.ask import status_of
    from murmura.node.stored.run_file.reading import read_run_file
    from murmura.protocols.collective.settings import CollectiveSpec as DiLoCo
    from murmura.protocols.gossip.settings import GossipSpec as Gossip
    from murmura.protocols.network.invite import Invite
    from murmura.protocols.network.invite import invite_from_text as read_invite
    from murmura.protocols.run import RunSpec
    from murmura.swarm.collective.methods import register_method
    from murmura.swarm.collective.methods.base import OuterMethod
    from murmura.swarm.runtime.averaging.codecs import BlockCodec

__all__ = [
    "Attachment",
    "BlockCodec",
    "DiLoCo",
    "Gossip",
    "Invite",
    "NodeError",
    "Optimizer",
    "OuterMethod",
    "RemoteMixtureOfExperts",
    "RunSpec",
    "Server",
    "Swarm",
    "attach",
    "experts_run",
    "join",
    "load_model",
    "read_invite",
    "read_run_file",
    "register_method",
    "script_run",
    "status_of",
]

_WHERE = {
    "Attachment": ("murmura.node.commands.script.attach", "Attachment"),
    "BlockCodec": ("murmura.swarm.runtime.averaging.codecs", "BlockCodec"),
    "DiLoCo": ("murmura.protocols.collective.settings", "CollectiveSpec"),
    "Gossip": ("murmura.protocols.gossip.settings", "GossipSpec"),
    "Invite": ("murmura.protocols.network.invite", "Invite"),
    "NodeError": ("murmura.node.errors", "NodeError"),
    "Optimizer": ("murmura.node.commands.script.optimizer", "Optimizer"),
    "OuterMethod": ("murmura.swarm.collective.methods.base", "OuterMethod"),
    "RemoteMixtureOfExperts": ("murmura.node.commands.script.experts", "RemoteMixtureOfExperts"),
    "RunSpec": ("murmura.protocols.run", "RunSpec"),
    "Server": ("murmura.node.commands.script.experts", "Server"),
    "Swarm": ("murmura.node.commands.script.join", "Swarm"),
    "TrainerCallback": ("murmura.node.commands.script.trainer", "TrainerCallback"),
    "attach": ("murmura.node.commands.script.attach", "attach"),
    "experts_run": ("murmura.moe.script", "experts_run"),
    "join": ("murmura.node.commands.script.join", "join"),
    "load_model": ("murmura.node.commands.results.model_file", "open_model"),
    "read_invite": ("murmura.protocols.network.invite", "invite_from_text"),
    "read_run_file": ("murmura.node.stored.run_file.reading", "read_run_file"),
    "register_method": ("murmura.swarm.collective.methods", "register_method"),
    "script_run": ("murmura.node.commands.script.optimizer", "script_run"),
    "status_of": ("murmura.node.machine.light.ask", "status_of"),
}


def __getattr__(name: str) -> Any:
    if name not in _WHERE:
        raise AttributeError(f"murmura has no {name!r}")
    module, attribute = _WHERE[name]
    return getattr(importlib.import_module(module), attribute)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
