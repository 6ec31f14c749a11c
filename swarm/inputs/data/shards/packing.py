"""Pack the tokens of a block into its rows."""

from __future__ import annotations

from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from murmura.swarm.inputs.data.corpus.samplers import FILLER
from murmura.swarm.inputs.data.corpus.store import key_of

Tokens: TypeAlias = NDArray[np.int32]

TOKEN_BYTES_MAX: Final = 32
"""Text beyond this much per allotted token is not read. Real tokens average 3 to 5 bytes."""
_EMPTY: Final = np.array(FILLER, np.int32)


def pack(tokens: Tokens, *, rows: int, context: int, seed: str) -> list[Tokens]:
    """Divide tokens among rows of at most `context`, using none twice.

    With too few, all rows are shorter. With too many, the seed chooses those that are left out.
    """
    if (surplus := len(tokens) - rows * context) > 0:
        start = key_of(seed.encode()) % rows * context
        tokens = np.concatenate((tokens[:start], tokens[start + surplus :]))
    return [row if len(row) > 1 else _EMPTY for row in np.array_split(tokens, rows)]
