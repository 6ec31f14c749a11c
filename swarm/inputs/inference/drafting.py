"""Speculative decoding: a small model guesses the next tokens, and one call checks them all.

A guess counts only if the caller's sampler chooses the same token from the large model's logits. The
text is therefore that of the large model alone, with any sampling settings.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from torch import Tensor

DRAFT_TOKENS: Final = 4
"""Later guesses are rarely reached, and each adds its activations to every transfer."""


class Verifier(Protocol):
    """A session that can take back tokens of its last call."""

    @property
    def step(self) -> int | None: ...

    def verify(self, tokens: Sequence[int], drafts: Sequence[int], *, discard: int) -> Tensor:
        """Remove `discard` tokens and append both sequences.

        Returns the logits after `tokens` and after each draft, (1 + len(drafts), vocabulary).
        """

    def close(self) -> None: ...


class Drafter(Protocol):
    def guess(self, text: Sequence[int], count: int) -> list[int]:
        """Return up to `count` tokens that may follow. Each text extends the previous one."""


class DraftedSession:
    """A `Session` that already has the logits whenever it is fed the token that was guessed."""

    def __init__(self, verifier: Verifier, drafter: Drafter) -> None:
        self.trips = 0
        self._verifier = verifier
        self._drafter = drafter
        self._text: list[int] = []
        self._ahead: deque[tuple[int, Tensor]] = deque()
        """Guesses in the verifier's cache, with the logits after each."""

    @property
    def step(self) -> int | None:
        return self._verifier.step

    def feed(self, tokens: Sequence[int]) -> Tensor:
        self._text += tokens
        if self._ahead and list(tokens) == [self._ahead[0][0]]:
            return self._ahead.popleft()[1]
        # The first token does not wait for the drafter to read the prompt.
        drafts = self._drafter.guess(self._text, DRAFT_TOKENS) if len(tokens) == 1 else []
        logits = self._verifier.verify(tokens, drafts, discard=len(self._ahead))
        self.trips += 1
        self._ahead = deque(zip(drafts, logits[1:], strict=True))
        return logits[0]

    def close(self) -> None:
        self._verifier.close()
