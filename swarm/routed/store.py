"""The experts in a run's directory. All methods block. Does not import torch.

experts/cards.msgpack   the cards, which commands read while the node runs
experts/aside.msgpack   the cards of excluded authors, whose files are kept
experts/size            the length of every expert's file, for a node without the model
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
from murmura.swarm.runtime.state.files import replacing, write_all

log = logging.getLogger(__name__)

_CARDS: Final = "cards.msgpack"
_ASIDE: Final = "aside.msgpack"
_SIZE: Final = "size"


class ExpertStore:
    """Methods raise OSError.

    Args:
      folder: the run's directory.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "experts"
        self.incoming = self._folder / "incoming"

    def prepare(self) -> None:
        """Delete the downloads of an earlier start. This needs no free space."""
        shutil.rmtree(self.incoming, ignore_errors=True)

    def path(self, card: Card) -> Path:
        return self._folder / card.sha256

    def cards(self) -> tuple[Card, ...]:
        return self._read_list(_CARDS)

    def aside(self) -> tuple[Card, ...]:
        listed = {card.author for card in self.cards()}
        return tuple(card for card in self._read_list(_ASIDE) if card.author not in listed)

    def _read_list(self, name: str) -> tuple[Card, ...]:
        """A damaged list counts as empty, and members supply it again."""
        try:
            return decode(Listing, unpack_untrusted((self._folder / name).read_bytes())).cards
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
        if self.read(card) is None:
            self._write(card.sha256, data)

    def byte_count(self) -> int | None:
        """Return the length of an expert's file, if this node has ever loaded the model."""
        try:
            return int((self._folder / _SIZE).read_bytes())
        except (FileNotFoundError, ValueError):
            return None

    def keep_byte_count(self, count: int) -> None:
        if count != self.byte_count():
            self._write(_SIZE, b"%d" % count)

    def discard_download(self, card: Card) -> None:
        for path in self.incoming.glob(f"{card.sha256}*"):
            path.unlink()

    def keep(self, cards: Collection[Card], aside: Collection[Card] = ()) -> None:
        """Store the cards, and delete the files that none of them names.

        Withdrawn experts go first, so that a full disk does not keep them in use. A card that moves
        between the two lists is in at least one of them at any time.
        """
        needed = {card.sha256 for card in (*cards, *aside)}
        withdrawn = {card.author for card in cards if card.is_withdrawal}
        before = self.aside()
        for card in (*self.cards(), *before):
            if card.author in withdrawn and card.sha256 not in needed:
                self.path(card).unlink(missing_ok=True)
        self._write_list(_ASIDE, (*aside, *(card for card in before if card in cards)))
        self._write_list(_CARDS, cards)
        self._write_list(_ASIDE, aside)
        for path in self._folder.glob("*"):
            if path.name not in (_CARDS, _ASIDE, _SIZE, *needed) and not path.is_dir():
                path.unlink()

    def _write_list(self, name: str, cards: Collection[Card]) -> None:
        if tuple(cards) != self._read_list(name):
            self._write(name, bytes(msgpack.packb(encode(Listing(tuple(cards))))))

    def _write(self, name: str, data: bytes) -> None:
        self._folder.mkdir(exist_ok=True)
        with replacing(self._folder / name) as file:
            write_all(file, data)
