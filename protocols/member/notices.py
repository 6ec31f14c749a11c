"""Polling of cloud preemption notices. Pure: it builds requests and parses responses.

| cloud | requests | notice | time left |
|---|---|---|---|
| aws | IMDSv2 token, then `spot/instance-action` (404: none) | `stop`, `terminate`, `hibernate` | 2 min |
| gcp | `instance/preempted` | `TRUE` | 30 s |
| azure | own name, once, then the whole set's `scheduledevents` | our `Preempt` or `Terminate` | 30 s+ |

Responses are untrusted: outside a cloud, or on a hostile network, any host may answer at this address.
A false notice can only make this node drain.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, TypeAlias

Cloud: TypeAlias = Literal["aws", "gcp", "azure"]
ADDRESS: Final = "http://169.254.169.254"
"""The link-local metadata address, the same for all three clouds."""
ANSWER_BYTES_MAX: Final = 64 * 1024
_TOKEN_S: Final = 21_600
_AZURE_ENDS: Final = frozenset({"Preempt", "Terminate"})
_AWS_ACTIONS: Final = frozenset({"stop", "terminate", "hibernate"})
_SHOWN_MAX: Final = 64
_TIME_LEFT_S: Final[Mapping[Cloud, float]] = {"aws": 120.0, "gcp": 30.0, "azure": 30.0}
"""The minimum time from the notice to termination."""


@dataclass(frozen=True, slots=True)
class Question:
    """One HTTP request."""

    method: Literal["GET", "PUT"]
    path: str
    headers: Mapping[str, str] = field(default_factory=dict)


class NoticeError(Exception):
    """The response is invalid; the message says why."""


class NoticePoll:
    """Polls one cloud's metadata service, one request at a time."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._known = ""
        """aws: the token; azure: this machine's name."""
        self._ends_unix_s: float | None = None
        """The termination time that the cloud reports."""

    def question(self) -> Question:
        """Return the next request."""
        match self._cloud:
            case "aws" if not self._known:
                ttl = {"X-aws-ec2-metadata-token-ttl-seconds": str(_TOKEN_S)}
                return Question("PUT", "/latest/api/token", ttl)
            case "aws":
                token = {"X-aws-ec2-metadata-token": self._known}
                return Question("GET", "/latest/meta-data/spot/instance-action", token)
            case "gcp":
                path = "/computeMetadata/v1/instance/preempted"
                return Question("GET", path, {"Metadata-Flavor": "Google"})
            case "azure" if not self._known:
                path = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
                return Question("GET", path, {"Metadata": "true"})
            case _:
                path = "/metadata/scheduledevents?api-version=2020-07-01"
                return Question("GET", path, {"Metadata": "true"})

    @property
    def prepares(self) -> bool:
        """Whether the next request is only a prerequisite of the one after it."""
        return self._cloud != "gcp" and not self._known

    def seconds_left(self, now_unix_s: float) -> float:
        """Return the time left after a notice that just arrived, capped at what the cloud guarantees."""
        promised_s = _TIME_LEFT_S[self._cloud]
        if self._ends_unix_s is None or self._ends_unix_s <= now_unix_s:
            return promised_s  # no time was given, or the clocks disagree
        return min(promised_s, self._ends_unix_s - now_unix_s)

    def answered_untrusted(self, status: int, body: bytes) -> str | None:
        """Parse the response to `question`, and return any notice as text. Raises NoticeError.

        Args:
          status: the HTTP status. A redirect is an error: no cloud sends one, and its target is untrusted.
        """
        if self._cloud == "aws" and self._known:
            if status == 404:
                return None
            if status == 401:
                self._known = ""  # the token has expired: request a new one
        if status != 200:
            raise NoticeError(f"the metadata server answered with status {status}")
        if len(body) > ANSWER_BYTES_MAX:
            raise NoticeError("the metadata server's response is too large")
        try:
            text = body.decode("ascii").strip()
        except UnicodeDecodeError as error:
            raise NoticeError("the metadata server answered with no text") from error
        if self.prepares:
            if not text.isprintable() or not 1 <= len(text) <= 1024 or " " in text:
                raise NoticeError("the metadata server answered with no token or name")
            self._known = text
            return None
        return {"aws": self._aws, "gcp": _gcp, "azure": self._azure}[self._cloud](text)

    def _aws(self, text: str) -> str:
        notice = _object(text)
        action = notice.get("action")
        at = notice.get("time")
        if not isinstance(action, str) or action not in _AWS_ACTIONS:
            raise NoticeError("the metadata server announced an unknown action")
        try:
            self._ends_unix_s = datetime.fromisoformat(str(at)).timestamp()
        except (ValueError, OverflowError):
            self._ends_unix_s = None
        return f"{action} at {_shown(at)}"

    def _azure(self, text: str) -> str | None:
        events = _object(text).get("Events")
        if not isinstance(events, list):
            raise NoticeError("the metadata server answered with no list of events")
        for event in events:
            kind = event.get("EventType") if isinstance(event, dict) else None
            if not isinstance(kind, str) or kind not in _AZURE_ENDS:
                continue
            resources = event.get("Resources")
            if isinstance(resources, list) and self._known in resources:
                return f"{kind} not before {_shown(event.get('NotBefore'))}"
        return None


def _gcp(text: str) -> str | None:
    if text not in ("TRUE", "FALSE"):
        raise NoticeError("the metadata server answered with neither TRUE nor FALSE")
    return "preempted" if text == "TRUE" else None


def _object(text: str) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise NoticeError("the metadata server answered with no JSON") from error
    if not isinstance(found, dict):
        raise NoticeError("the metadata server answered with no JSON object")
    return found


def _shown(value: object) -> str:
    return (
        ascii(value)[1:-1][:_SHOWN_MAX]
        if isinstance(value, str) and value
        else "an unspecified time"
    )


def cloud_of_machine(
    vendor: str, product: str, asset_tag: str, bios_version: str = ""
) -> Cloud | None:
    """Detect the cloud from the firmware's DMI fields; None if it is not a supported one.

    Args:
      vendor, product, asset_tag, bios_version: `sys_vendor`, `product_name`, `chassis_asset_tag` and
        `bios_version` in /sys/class/dmi/id.
    """
    older_aws = vendor.strip() == "Xen" and bios_version.strip().endswith(".amazon")
    if vendor.strip() == "Amazon EC2" or older_aws:
        return "aws"
    if product.strip() == "Google Compute Engine":
        return "gcp"
    if asset_tag.strip() == "7783-7084-3265-9085-8269-3286-77":
        return "azure"
    return None
