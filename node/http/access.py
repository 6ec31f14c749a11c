"""HTTP access control. A pure core that maps a request to a refusal or None.

Rules:
- `/healthz`, `/readyz` and `/startupz` are always served: supervisors know no host name or token.
- Other paths need a Host header that is safe from DNS rebinding: an IP address, localhost, or a
  configured name. Cross-site browser requests are refused.
- Beyond loopback, paths that show peers and addresses need the token. `/metrics` has only numeric
  values and does not; as with any exporter, a NetworkPolicy or firewall decides who may scrape.
- On loopback, those paths are served without the token too, but redacted.
"""

from __future__ import annotations

import hmac
import ipaddress
from dataclasses import dataclass, field
from typing import Final

HEALTH: Final = frozenset({"/healthz", "/readyz", "/startupz"})
METRICS: Final = "/metrics"


@dataclass(frozen=True, slots=True, kw_only=True)
class Asked:
    """The access-related parts of a request. All of them are client-controlled."""

    path: str
    host: str = ""
    """The Host header, with its port."""
    origin: str = ""
    fetch_site: str = ""
    """The Sec-Fetch-Site header, in which a browser reports the request's origin."""
    fetch_mode: str = ""
    tokens: tuple[str, ...] = ()
    """The tokens presented as a Bearer header, a cookie or part of the URL."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """An HTTP status and a one-sentence message."""

    status: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """The node's access rules.

    Args:
      names: the allowed host names, besides localhost and IP addresses.
      token: the required token; empty if there is none.
      admits_all: a request without the token is served, but not trusted.
      public: the paths that need no token.
      token_hint: where to find the token.
    """

    names: frozenset[str] = frozenset()
    token: str = field(default="", repr=False)
    admits_all: bool = False
    public: frozenset[str] = frozenset({METRICS})
    token_hint: str = "it is in the file `http-token`"

    def refusal(self, asked: Asked) -> Refusal | None:
        """Return why this request is refused, or None if it is allowed."""
        if asked.path in HEALTH:
            return None
        host = _name_of(asked.host)
        if not self._knows(host):
            return Refusal(
                421, "unknown host name: use the node's IP address, or add the name to `http_hosts`"
            )
        if asked.origin and not _same_place(asked.origin, asked.host):
            return Refusal(403, "cross-origin request refused")
        # A link to the page may be followed from anywhere; what another page loads on its own may not.
        if asked.fetch_site in ("cross-site", "same-site") and asked.fetch_mode != "navigate":
            return Refusal(403, "cross-origin request refused")
        if not (self.admits_all or asked.path in self.public or self.trusts(asked)):
            return Refusal(401, f"the token is missing or wrong: {self.token_hint}")
        return None

    def trusts(self, asked: Asked) -> bool:
        """Tell whether this request may see text that can come from the data."""
        return not self.token or self.accepts(asked.tokens)

    def _knows(self, host: str) -> bool:
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return host == "localhost" or host in self.names
        return True

    def accepts(self, tokens: tuple[str, ...]) -> bool:
        """Tell whether one of these is the token."""
        # Compare all of them, each in constant time, so that timing reveals nothing.
        own = self.token.encode()
        found = [hmac.compare_digest(text.encode(errors="replace"), own) for text in tokens]
        return any(found)


def _same_place(origin: str, host: str) -> bool:
    scheme, separator, place = origin.partition("://")
    return bool(separator) and scheme in ("http", "https") and place.lower() == host.lower()


def _name_of(host: str) -> str:
    """Return a Host header's name in lower case, without the port or IPv6 brackets."""
    host = host.strip().lower()
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0].rstrip(".")
