"""Why a request to the Hugging Face Hub failed, and when it may be repeated."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Final

from murmura.protocols.errors import DataError
from murmura.protocols.shown import shown

_WAIT_MAX_S: Final = 300.0
"""The window of the Hub's rate limits."""
_USED_UP: Final = re.compile(r";\s*r\s*=\s*0\s*;\s*t\s*=\s*([0-9]+)")
"""In `RateLimit: "resolvers";r=0;t=55`, no requests remain for the next 55 seconds."""


class HubError(DataError):
    """The Hub is unreachable, refuses a request, or has other files than expected."""


def explained(error: BaseException) -> str:
    """Return the cause of an error of `huggingface_hub`, in one line."""
    from huggingface_hub.errors import GatedRepoError, RevisionNotFoundError

    for cause in (error, error.__cause__):
        if isinstance(cause, GatedRepoError):
            return (
                "it is gated: accept its licence on its page, and set HF_TOKEN to an access token"
                " of that account"
            )
        if isinstance(cause, RevisionNotFoundError):
            return "it has no such revision"
    text = shown((str(error).strip() or type(error).__name__).splitlines()[0][:300])
    status = getattr(getattr(error, "response", None), "status_code", None)
    return f"{text} (a private repository needs HF_TOKEN)" if status in (401, 403, 404) else text


def retry_after_s(error: BaseException | None) -> float | None:
    """Return the wait that the Hub asks for after an error: 0 for none, and None if it will last."""
    if error is None:
        return None
    if (response := getattr(error, "response", None)) is None:
        # The HTTP library of `huggingface_hub` differs between its versions.
        is_broken = any(kind.__name__ == "TransportError" for kind in type(error).__mro__)
        return 0.0 if is_broken else retry_after_s(error.__cause__)
    if response.status_code not in (408, 429) and response.status_code < 500:
        return None
    least_s = 1.0 if response.status_code == 429 else 0.0
    return min(_WAIT_MAX_S, max(least_s, *_stated_waits_s(response.headers)))


def _stated_waits_s(headers: Mapping[str, str]) -> list[float]:
    """Read `RateLimit`, and `Retry-After`, which has either seconds or a date."""
    waits_s = [0.0, *map(float, _USED_UP.findall(headers.get("RateLimit", "")))]
    asked = headers.get("Retry-After", "")
    if asked.isdecimal():
        return [*waits_s, float(asked)]
    with suppress(ValueError, TypeError, OverflowError):
        sent = parsedate_to_datetime(headers.get("Date", ""))
        waits_s.append((parsedate_to_datetime(asked) - sent).total_seconds())
    return waits_s
