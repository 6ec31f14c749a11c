"""Explain why a download from the Hugging Face Hub failed."""

from __future__ import annotations

from typing import Final

from murmura.protocols.shown import shown

_WAIT_MAX_S: Final = 300.0
"""The window of the Hub's rate limits."""


def explained(error: Exception) -> str:
    """Return the cause of one of the Hub client's errors, in one line."""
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
    """Return the least time to wait after one of the client's errors, or None if it will last."""
    if (response := getattr(error, "response", None)) is None:
        # The client's HTTP library differs between its versions.
        is_broken = any(kind.__name__ == "TransportError" for kind in type(error).__mro__)
        return 0.0 if is_broken else None
    if response.status_code not in (408, 429) and response.status_code < 500:
        return None
    asked = response.headers.get("Retry-After", "")
    return min(_WAIT_MAX_S, float(asked)) if asked.isdecimal() else 0.0
