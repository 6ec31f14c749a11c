"""The experts of this node's run, for commands. They read the disk, whether the node runs or not.

Only what needs an expert's weights loads torch.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from murmura.node.host.paths import Paths
from murmura.node.run.disk import stored_spec
from murmura.node.run.last_run import last_run_of
from murmura.node.stored.runs import amendments_of
from murmura.protocols.amendments.amendment import Access
from murmura.protocols.ids import PeerID
from murmura.protocols.routed.card import Card, by_name
from murmura.protocols.run import RunSpec
from murmura.swarm.routed.info import MODE
from murmura.swarm.routed.store import ExpertStore

if TYPE_CHECKING:
    from murmura.swarm.expert_library.expert import Expert
    from murmura.swarm.expert_library.library import Library
    from murmura.swarm.huggingface.network import CausalLm
    from murmura.swarm.routed.payload import PayloadFormat


class StoredExperts:
    """Methods raise NodeError, DataError and OSError."""

    def __init__(self, run: RunSpec, folder: Path) -> None:
        self.run = run
        self.folder = folder
        self._store = ExpertStore(folder)
        self._loaded: dict[tuple[str, Card], Expert] = {}
        self._loading = threading.Lock()

    @classmethod
    def of(cls, paths: Paths) -> StoredExperts | None:
        """Return those of the node's last run, or None if that has another mode."""
        run_id = last_run_of(paths)
        spec = run_id and stored_spec(paths.run_dir(run_id), run_id)
        if not (spec and spec.mode == MODE):
            return None
        from murmura.node.amendments.stored_run import stored_run  # loads cryptography

        run = stored_run(paths, run_id)
        return None if run is None else cls(run, paths.run_dir(run.run_id))

    def cards(self) -> dict[str, Card]:
        """Return the experts by name. A ban applies even if the node has not run since."""
        amendments = amendments_of(self.folder, self.run.run_id)
        access = amendments.newest().access if amendments else Access()
        stored = (card for card in self._store.cards() if self._store.path(card).is_file())
        return by_name([card for card in stored if not access.refuses(card.author)])

    @functools.cached_property
    def format(self) -> PayloadFormat:
        from murmura.swarm.routed.payload import PayloadFormat

        return PayloadFormat(self.run)

    def experts(self) -> list[Expert]:
        """Return the current experts, and read only the files that are new since the last call."""
        with self._loading:
            found = {}
            for name, card in self.cards().items():
                if known := self._loaded.get((name, card)):
                    found[name, card] = known
                elif (data := self._store.read(card)) is not None:
                    found[name, card] = self.format.unpack(name, card, data)
            self._loaded = found
            return list(found.values())

    def library(self, device: str) -> Library:
        """Load the base model. The library follows the node's updates and withdrawals."""
        from murmura.swarm.expert_library.library import Library
        from murmura.swarm.hosting.device import find_device
        from murmura.swarm.huggingface.text_model import writer_of
        from murmura.swarm.learner.task import task_without_data

        run = self.run
        module = cast("CausalLm", task_without_data(run).build(run.seed))
        module.eval().to(find_device(device))
        model = writer_of(module, Path(run.model.folder), chat=run.data.chat)
        return Library(replace(model, run=run.name), self.experts)


def authors(folder: Path, *, withdrawn: bool) -> list[PeerID]:
    """Return the authors of the experts in a run's directory, or those of its withdrawals."""
    return [card.author for card in ExpertStore(folder).cards() if card.is_withdrawal == withdrawn]


def removed_experts(folder: Path, *, old: Access, new: Access) -> Iterator[str]:
    """Yield a sentence for each stored expert that members stop using."""
    store = ExpertStore(folder)
    for name, card in by_name(store.cards() + store.aside()).items():
        if card.author in new.banned and card.author not in old.banned:
            yield f"All members delete the expert {name}, because its author is banned."
        elif new.refuses(card.author) and not old.refuses(card.author):
            yield (
                f"All members stop using the expert {name}, because its author is not on the"
                f" allowlist. `murmura amend --allow {card.author}` restores it."
            )
