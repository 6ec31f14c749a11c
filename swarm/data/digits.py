"""The 1,797 handwritten digits of 8 x 8 pixels that come with scikit-learn: real data without a download."""

from __future__ import annotations

import numpy as np

from murmura.swarm.data.errors import DataError
from murmura.swarm.data.images import Images, checked


def read_digits() -> Images:
    """Return the digits, their 17 shades of grey spread over 0 to 240. Raises DataError without scikit-learn."""
    try:
        from sklearn.datasets import load_digits
    except ImportError as error:
        raise DataError(
            "the digits dataset needs scikit-learn, which is not installed: pip install scikit-learn"
        ) from error
    found = load_digits()
    return checked((found.images * 15).astype(np.uint8), found.target, "the digits")
