"""The link to a node's control page. It contains a secret, so it never appears in a log or status."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

FILE: Final = "page-link"
HOST: Final = "127.0.0.1"
_LINK: Final = re.compile(rf"http://{re.escape(HOST)}:([1-9]\d{{0,4}})/#([\w-]{{32,64}})")


@dataclass(frozen=True, slots=True)
class PageLink:
    """The secret is the URL's fragment. A cookie would also be sent to this machine's other ports."""

    port: int
    secret: str = field(repr=False)

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.port}/#{self.secret}"


def stored_link(state_dir: Path) -> PageLink | None:
    try:
        found = _LINK.fullmatch((state_dir / FILE).read_text("ascii").strip())
    except (OSError, UnicodeDecodeError):
        return None
    return PageLink(int(found[1]), found[2]) if found and int(found[1]) < 1 << 16 else None


def page_link(state_dir: Path) -> str | None:
    """Return the link of the node's last start with `page`. It is stored before the node is ready."""
    link = stored_link(state_dir)
    return link.url if link else None
