"""Real daemons that train experts one after another, through the commands that a user types."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import torch

from benchmarks.own_data.daemons import FLAGS, finish, murmura
from murmura.node.commands.results.opening import open_result
from murmura.node.machine.control.local import LocalNode
from murmura.node.machine.host.config import load
from murmura.node.machine.host.identity import Identity
from murmura.protocols.routed.card import Card
from murmura.swarm.results.expert_library.expert import Key
from murmura.swarm.routed.result import RoutedResult
from murmura.swarm.routed.store import ExpertStore
from murmura.swarm.routed.stored import StoredExperts

BAD: Final = "bad"
_BAD_DEVIATION: Final = 0.1
"""It ruins the model, but passes the check of values, and the outputs stay finite."""


class Members:
    """The founder stays online. Each other member trains alone, hands over its expert and leaves."""

    def __init__(self, folder: Path, stack: ExitStack, datasets: Mapping[str, Path]) -> None:
        self._folder = folder
        self._stack = stack
        self._datasets = datasets

    def found(self, name: str, model: str, *options: str) -> StoredExperts:
        """Create the run, train the first expert, and return the founder's view of the experts."""
        self._folder.mkdir()
        file = self._folder / "run.toml"
        state = self._folder / name
        new = ("new", self._datasets[name], "--model", model, "--experts", *options)
        file.write_text(murmura(state, *new))
        self.founder = self._start(name, file)
        finish(self.founder)
        self._join = ("--join", self.founder.ask("invite")["invite"], "--model", model)
        return _experts_of(self.founder)

    @contextmanager
    def member(self, name: str) -> Iterator[LocalNode]:
        """Train an expert, and yield its node once the founder has a copy."""
        node = self._start(name, self._datasets[name], *self._join)
        finish(node)
        _wait_for(node, "copies", 1)
        yield node
        node.stop()

    def add_bad_expert(self) -> None:
        """Let a member publish noise, under the mean of all keys so that it is near every prompt."""
        experts = _experts_of(self.founder).experts()
        node = self._start(BAD, *self._join, "--no-train")
        _wait_for(node, "experts", len(experts))
        node.stop()
        stored = _experts_of(node)
        identity = Identity.load(node.paths.identity)
        key = Key.of(torch.stack([expert.key.mean for expert in experts]))
        noise = {n: _BAD_DEVIATION * torch.randn_like(t) for n, t in stored.format.zeros().items()}
        data = stored.format.pack(key, noise)
        store = ExpertStore(stored.folder)
        sha256 = hashlib.sha256(data).hexdigest()
        card = Card(author=identity.peer_id, version=1, name=BAD, sha256=sha256)
        store.write(card, data)
        store.keep([*store.cards(), card.signed(stored.run.run_id, identity)])
        node.close()
        node = self._start(BAD, *self._join, "--no-train")
        _wait_for(self.founder, "experts", len(experts) + 1)
        node.stop()

    def export(self) -> Path:
        murmura(self.founder.paths.state_dir, "export", self._folder / "library")
        return self._folder / "library"

    def _start(self, name: str, *how: object) -> LocalNode:
        node = LocalNode(self._folder / name, *map(str, how), "--name", name, *FLAGS)
        self._stack.enter_context(node).wait_ready()
        return node


def train_together(folder: Path, datasets: Mapping[str, Path], model: str, *options: str) -> Path:
    """Run a daemon per dataset at once, and return the exported adapters."""
    folder.mkdir()
    founder = next(iter(datasets))
    file = folder / "run.toml"
    file.write_text(murmura(folder / founder, "new", datasets[founder], "--model", model, *options))
    with ExitStack() as stack:
        nodes: list[LocalNode] = []
        for name, data in datasets.items():
            how: tuple[object, ...] = (file,)
            if nodes:
                how = (data, "--join", nodes[0].ask("invite")["invite"], "--model", model)
            nodes.append(stack.enter_context(LocalNode(folder / name, *map(str, how), *FLAGS)))
            nodes[-1].wait_ready()
        for node in nodes:
            finish(node)
        murmura(folder / founder, "export", folder / "adapters")
    return folder / "adapters"


def _experts_of(node: LocalNode) -> StoredExperts:
    result = open_result(load({"state_dir": str(node.paths.state_dir)}), print)
    assert isinstance(result, RoutedResult)
    return result.stored


def _wait_for(node: LocalNode, key: str, count: int) -> None:
    node.wait_until(lambda status: status["services"].get("routed", {}).get(key) == count)
