"""The libraries of the extra `huggingface`: what is said where they are missing, and how they keep quiet."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from murmura.swarm.data.errors import DataError

_ONE_AT_A_TIME: Final = threading.RLock()


@contextmanager
def needs_extra() -> Iterator[None]:
    """Use the libraries of the extra in this block, or function. Raises DataError where one is missing.

    One thread does at a time: they import each other in circles, of which a second thread would see half, and they change torch
    for the moment in which they build a model.
    """
    with _ONE_AT_A_TIME:
        try:
            yield
        except ModuleNotFoundError as error:
            raise DataError(
                f"this run's model needs {error.name or 'a package'}, which is not installed here:"
                " pip install 'murmura[huggingface]'"
            ) from error
        except ImportError as error:
            raise DataError(f"this run's model cannot be loaded here: {error}") from error


@contextmanager
def quietly() -> Iterator[None]:
    """Keep `transformers` from drawing bars and tables on a terminal; what is wrong is said by whoever asks it."""
    from transformers.utils import logging

    before, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(before)
        if bars:
            logging.enable_progress_bar()
