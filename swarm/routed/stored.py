"""The experts in a run's directory, as commands and exports read them.

Only what needs an expert's weights loads torch.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.routed.card import Card, by_name
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.folder import check_download
from murmura.swarm.routed.store import ExpertStore

if TYPE_CHECKING:
    from murmura.swarm.results.expert_library.expert import Expert
    from murmura.swarm.results.expert_library.library import Library
    from murmura.swarm.routed.payload import PayloadFormat


class StoredExperts:
    """Methods block, and raise DataError and OSError.

    Args:
      admitted: as in `ResultContext`.
      form: the run's format, if the caller has already built it.
    """

    def __init__(
        self,
        run: RunSpec,
        folder: Path,
        admitted: Callable[[Collection[PeerID]], Collection[PeerID]],
        form: PayloadFormat | None = None,
    ) -> None:
        self.run = run
        self.folder = folder
        self._admitted = admitted
        self._form = form
        self._store = ExpertStore(folder)
        self._loaded: dict[tuple[str, Card], Expert] = {}
        self._loading = threading.Lock()

    def cards(self) -> dict[str, Card]:
        """Return the experts by name."""
        stored = [card for card in self._store.cards() if self._store.path(card).is_file()]
        admitted = self._admitted([card.author for card in stored])
        return by_name([card for card in stored if card.author in admitted])

    @functools.cached_property
    def format(self) -> PayloadFormat:
        from murmura.swarm.routed.payload import PayloadFormat

        if self._form is not None:
            return self._form
        self.check_base()
        return PayloadFormat(self.run)

    def check_base(self) -> None:
        """Name the damage of a downloaded base model, before a library fails on it."""
        spec = self.run.model.require(HuggingFaceSpec)
        check_download(Path(spec.folder), spec.sha256, spec.files)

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
        from murmura.swarm.inputs.huggingface.adapters import add_adapters
        from murmura.swarm.inputs.huggingface.loading import Target, load_whole, prepare_inference
        from murmura.swarm.inputs.huggingface.text_model import writer_of
        from murmura.swarm.results.expert_library.library import Library

        run = self.run
        spec = run.model.require(HuggingFaceSpec)
        assert spec.lora is not None
        model_kind(spec).check(run.data)
        self.check_base()
        folder = Path(spec.folder)
        module = load_whole(
            folder, Target(device), bits=spec.base_bits, tied=spec.tied, files=spec.files
        )
        add_adapters(module.network, spec.lora)
        model = writer_of(
            prepare_inference(module).eval(), folder, chat=run.data.chat, greedy=run.is_greedy
        )
        return Library(replace(model, run=run.name), self.experts)


def authors(folder: Path) -> dict[PeerID, bool]:
    """See `ModeInfo.authors`."""
    return {card.author: not card.is_withdrawal for card in ExpertStore(folder).cards()}


def removed_experts(folder: Path, old: Access, new: Access) -> Iterator[str]:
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
