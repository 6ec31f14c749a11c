"""The experts in a run's directory. All methods block. Does not import torch.

experts/cards.msgpack   the cards, which commands read while the node runs
experts/HASH            an expert's file
experts/incoming/       downloads
"""

from __future__ import annotations

import hashlib
import logging
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.routed.card import Card, Listing
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.state.files import replacing, write_all

log = logging.getLogger(__name__)

_CARDS: Final = "cards.msgpack"


class ExpertStore:
    """Methods raise OSError.

    Args:
      folder: the run's directory.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "experts"
        self.incoming = self._folder / "incoming"

    def prepare(self) -> None:
        """Create the directories, without the downloads of an earlier start."""
        shutil.rmtree(self.incoming, ignore_errors=True)
        self.incoming.mkdir(parents=True)

    def path(self, card: Card) -> Path:
        return self._folder / card.sha256

    def cards(self) -> tuple[Card, ...]:
        """A damaged list counts as empty, and members supply it again."""
        try:
            return decode(Listing, unpack_untrusted((self._folder / _CARDS).read_bytes())).cards
        except FileNotFoundError:
            return ()
        except (RemoteProtocolError, SchemaError) as error:
            log.warning("the list of experts cannot be read: %s", error)
            return ()

    def read(self, card: Card) -> bytes | None:
        """Return an expert's file, or None if it is missing or damaged."""
        try:
            data = self.path(card).read_bytes()
        except FileNotFoundError:
            return None
        return data if hashlib.sha256(data).hexdigest() == card.sha256 else None

    def write(self, card: Card, data: bytes) -> None:
        with replacing(self.path(card)) as file:
            write_all(file, data)

    def discard_download(self, card: Card) -> None:
        for path in self.incoming.glob(f"{card.sha256}*"):
            path.unlink()

    def keep(self, cards: Collection[Card]) -> None:
        """Store the cards, and then delete the files that none of them names."""
        with replacing(self._folder / _CARDS) as file:
            write_all(file, bytes(msgpack.packb(encode(Listing(tuple(cards))))))
        needed = {_CARDS, self.incoming.name, *(card.sha256 for card in cards)}
        for path in self._folder.iterdir():
            if path.name not in needed:
                path.unlink()
