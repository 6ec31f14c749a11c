"""The retry policy for all requests to the Hub.

A download that breaks after progress resumes at once. After any other temporary failure, a command
waits and retries. A node reports the failure instead, because members may have the same files.
Neither sends a further request before the time that the Hub has stated.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from typing import Final, TypeAlias, TypeVar

from murmura.protocols.errors import DataError
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.shown import shown
from murmura.swarm.inputs.hub.errors import HubError, explained, retry_after_s
from murmura.swarm.inputs.model_files.extra import using_libraries

log = logging.getLogger(__name__)

_PAUSES_S: Final = (1.0, 4.0, 15.0, 60.0)
_PROGRESS_S: Final = 10.0

T = TypeVar("T")
Meter: TypeAlias = Callable[[int], bool]
"""Counts downloaded bytes, blocks while they exceed the rate, and tells whether allowance is left."""


class HubClient:
    """Sends the requests of one node or command, from any thread. Methods block, and raise HubError.

    Args:
      say: tells a waiting user of progress and retries. Without it, only a rate limit is waited for.
      meter: applies the operator's limits, if there are any.
      waits: False for a node.
    """

    def __init__(
        self,
        *,
        say: Say | None = None,
        meter: Meter | None = None,
        waits: bool = True,
    ) -> None:
        self.meter = meter
        self._say = say
        self._waits = waits
        self._limited_until_s = -math.inf

    def request(self, repository: str, send: Callable[[], T]) -> T:
        """Return the result of a call to `huggingface_hub`.

        An unreachable Hub is not waited for, so that an offline command turns to its cache at once.
        """
        pauses_s = iter(_PAUSES_S)
        while True:
            try:
                with self._requesting(repository):
                    return send()
            except HubError as error:
                if not (retry_after_s(error) and self._pause(error, pauses_s)):
                    raise

    def download(
        self, repository: str, path: str, span: range, send: Callable[[range], Generator[bytes]]
    ) -> Generator[bytes]:
        """Yield a part of a file. `send` requests the missing bytes, and calls `count` as they arrive."""
        pauses_s = iter(_PAUSES_S)
        said_s = time.monotonic()
        while requested := span:
            try:
                self.count(0)
                with self._requesting(repository), closing(send(span)) as pieces:
                    for piece in pieces:
                        yield piece
                        span = span[len(piece) :]
                        if self._say and time.monotonic() > said_s + _PROGRESS_S:
                            said_s = time.monotonic()
                            done = f"{span.start / 1e6:,.0f} of {span.stop / 1e6:,.0f} MB"
                            self._say(Topic.DOWNLOAD.progress(f"Downloading {shown(path)}: {done}"))
                return
            except HubError as error:
                if span != requested and retry_after_s(error) is not None:
                    pauses_s = iter(_PAUSES_S)
                elif not self._pause(error, pauses_s):
                    raise

    def count(self, byte_count: int) -> None:
        """Pass received bytes through the operator's limits."""
        if self.meter and not self.meter(byte_count):
            raise HubError(
                "this month's traffic allowance is used up, so nothing is downloaded from the Hub"
                " (`murmura run --traffic-gb-month GB` raises it)"
            )

    def _pause(self, error: HubError, pauses_s: Iterator[float]) -> bool:
        """Wait until a failed request may be repeated, or return False to give it up."""
        if (asked_s := retry_after_s(error)) is None:
            return False
        may_wait = self._waits and (asked_s or self._say)
        if not may_wait or (pause_s := next(pauses_s, None)) is None:
            self._limited_until_s = max(self._limited_until_s, time.monotonic() + asked_s)
            return False
        pause_s = max(pause_s, asked_s)
        say = self._say or log.warning
        say(Topic.DOWNLOAD.progress(f"Retrying in {pause_s:.0f} s: {error}"))
        time.sleep(pause_s)
        return True

    @contextmanager
    def _requesting(self, repository: str) -> Iterator[None]:
        failure = f"the Hugging Face Hub does not provide {repository}"
        if time.monotonic() < self._limited_until_s:
            raise HubError(f"{failure}: its rate limit is reached, for up to five minutes")
        with using_libraries():  # its lock must not be held during a download
            import huggingface_hub.hf_api  # noqa: F401
        try:
            yield
        except DataError:
            raise
        except Exception as error:  # the library and its transports share no base class
            raise HubError(f"{failure}: {explained(error)}") from error
