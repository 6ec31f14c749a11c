"""Guards for the `huggingface` extra: reports missing libraries and silences their output."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from murmura.swarm.runtime.extras import needs_extra

_ONE_AT_A_TIME: Final = threading.RLock()


@contextmanager
def using_libraries() -> Iterator[None]:
    """Context manager or decorator for using the extra's libraries. Raises DataError if one is missing.

    Only one thread enters at a time: a second could see their circular imports half done, and they
    temporarily patch torch while building a model.
    """
    with _ONE_AT_A_TIME, needs_extra("huggingface", "this run's model"):
        yield


@contextmanager
def quietly() -> Iterator[None]:
    """Suppress `transformers` progress bars and tables. Callers report errors themselves."""
    from transformers.utils import logging

    before = logging.get_verbosity()
    bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(before)
        if bars:
            logging.enable_progress_bar()
