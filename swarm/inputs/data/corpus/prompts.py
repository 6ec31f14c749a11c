"""Group the conversations that share a prompt, so that they stay in the same split."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from murmura.swarm.inputs.data.corpus.store import Entry, Store, key_of


class PromptGroups:
    """Duplicates that differ in case or spacing have one key, which joins their prompts' groups."""

    def __init__(self, store: Store) -> None:
        found = np.fromiter(_keys_and_prompts(store), dtype=np.dtype((np.int64, 2)))
        self._keys, by_key = np.unique(found[:, 0], return_inverse=True)
        of_prompt, by_prompt = np.unique(found[:, 1], return_inverse=True)
        self._groups = np.full(len(self._keys), np.iinfo(np.int64).max)
        while (self._groups[by_key] != of_prompt[by_prompt]).any():
            np.minimum.at(self._groups, by_key, of_prompt[by_prompt])
            np.minimum.at(of_prompt, by_prompt, self._groups[by_key])

    def of(self, keys: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the lowest hash of a prompt in each key's group. A piece of text keeps its key."""
        groups = keys.copy()
        known = np.isin(keys, self._keys)
        groups[known] = self._groups[np.searchsorted(self._keys, keys[known])]
        return groups


def _keys_and_prompts(store: Store) -> Iterator[tuple[int, int]]:
    for entry in store.entries():
        if not entry.is_text:
            yield entry.key, key_of(_prompt(store, entry))


def _prompt(store: Store, entry: Entry) -> bytes:
    """Return the tokens before the last answer, or before the answers of a pair diverge."""
    tokens = np.asarray(store.tokens[entry.start : entry.start + entry.length])
    ends = np.flatnonzero((tokens[:-1] < 0) & (tokens[1:] >= 0))
    if len(ends):
        tokens = tokens[: 1 + ends[0 if entry.rejected_length else -1]]
    return bytes(np.maximum(tokens, ~tokens).tobytes())
