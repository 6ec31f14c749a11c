"""Use the Hugging Face libraries without hub access."""

from __future__ import annotations

import importlib
import logging
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final, cast

from murmura.protocols.errors import DataError
from murmura.swarm.inputs.model_files.extra import using_libraries

_KERNELS: Final = "USE_HUB_KERNELS"
_KERNEL_LOGGERS: Final = ("bitsandbytes.backends.cpu.ops", "kernels._internals.hf_hub")
"""peft imports bitsandbytes, which on some CPUs asks for a hub kernel and warns when it gets none."""


@dataclass(slots=True)
class _ThreadFlag:
    """True in one thread, and `default` in all others."""

    thread: int | None
    default: bool

    def __bool__(self) -> bool:
        return threading.get_ident() == self.thread or bool(self.default)


@contextmanager
def offline() -> Iterator[None]:
    """Like `using_libraries`, and block the hub requests of this thread, but of no other.

    Optional hub kernels are disabled for the whole process until the block ends.
    """
    with using_libraries():
        from huggingface_hub import constants

        # The environment variable is read only at import; this constant is read for every request.
        flag = _ThreadFlag(threading.get_ident(), constants.HF_HUB_OFFLINE)
        kernels = os.environ.get(_KERNELS)
        constants.HF_HUB_OFFLINE = cast("bool", flag)
        os.environ[_KERNELS] = "0"

        def is_shown(record: logging.LogRecord) -> bool:
            return record.thread != flag.thread or "kernels-community" not in record.getMessage()

        for name in _KERNEL_LOGGERS:
            logging.getLogger(name).addFilter(is_shown)
        try:
            yield
        finally:
            for name in _KERNEL_LOGGERS:
                logging.getLogger(name).removeFilter(is_shown)
            flag.thread = None  # a module imported in the block may still refer to the flag
            constants.HF_HUB_OFFLINE = flag.default
            if kernels is None:
                os.environ.pop(_KERNELS, None)
            else:
                os.environ[_KERNELS] = kernels


def import_libraries() -> None:
    """Spend the seconds that building the first model would, while other work waits for files."""
    with suppress(DataError), offline():  # whatever needs a missing library reports it
        importlib.import_module("transformers.modeling_utils")
