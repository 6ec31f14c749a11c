"""scikit-learn's 1,797 handwritten 8 x 8 digits: real data that needs no download."""

from __future__ import annotations

import numpy as np

from murmura.swarm.inputs.data.images import Images, checked
from murmura.swarm.runtime.extras import needs_extra


def read_digits() -> Images:
    """Return the digits, with 17 grey levels scaled to 0-240. Raises DataError without scikit-learn."""
    with needs_extra("digits", "the digits dataset"):
        from sklearn.datasets import load_digits
    found = load_digits()
    return checked((found.images * 15).astype(np.uint8), found.target, "the digits")
