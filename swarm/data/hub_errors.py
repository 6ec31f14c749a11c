"""Explain why a download from the Hugging Face Hub failed."""

from __future__ import annotations

from murmura.protocols.shown import shown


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
