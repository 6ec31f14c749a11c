"""Polls the cloud for preemption notices and drains on one: the I/O for `protocols.member.notices`.

Active only if the firmware or the settings name a cloud. A metadata server that hangs, fails or
redirects is reported in `status` and ties up one thread; the node keeps running.
"""

from __future__ import annotations

import http.client
import logging
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import trio

from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.protocols.member.notices import (
    ADDRESS,
    ANSWER_BYTES_MAX,
    Cloud,
    NoticeError,
    NoticePoll,
    Question,
    cloud_of_machine,
)
from murmura.protocols.status.services import NoticesSection

log = logging.getLogger(__name__)

ASK_EVERY_S: Final = 5.0
"""With a 30 s notice, this leaves 20 s for the drain and 5 s for the rest."""
ASK_S: Final = 3.0
AFTER_S: Final = 5.0
"""Time reserved after the drain for writing the last files and stopping child processes."""
VAIN_MAX: Final = 12
"""Unanswered requests after which polling of an auto-detected cloud pauses for `REST_S`."""
REST_S: Final = 3600.0
"""Clusters often block pods from the metadata server; there the kubelet's signal is the notice."""
_DMI: Final = Path("/sys/class/dmi/id")


def cloud_of(config: NodeConfig, dmi: Path = _DMI) -> Cloud | None:
    """Return the cloud to poll: the configured one, or else the one that the firmware names."""
    if config.notices == "off":
        return None
    if config.notices != "auto":
        return config.notices
    return cloud_of_machine(
        *(
            _read(dmi / name)
            for name in ("sys_vendor", "product_name", "chassis_asset_tag", "bios_version")
        )
    )


def _read(path: Path) -> str:
    try:
        return path.read_text("ascii", "replace")
    except OSError:  # no such firmware, or not for us
        return ""


class Notices:
    """Service that polls one cloud. Survives restarts of its task.

    Args:
      address: the metadata server's address.
      guessed: the cloud was auto-detected, so an unreachable server is not an error.
    """

    name = "notices"

    def __init__(
        self,
        cloud: Cloud,
        lifecycle: NodeLifecycle,
        *,
        address: str = ADDRESS,
        guessed: bool = False,
    ) -> None:
        self._cloud = cloud
        self._lifecycle = lifecycle
        self._poll = NoticePoll(cloud)
        self._address = address
        self._asking = trio.CapacityLimiter(1)
        """Prevents starting a second thread while one hangs."""
        self._guessed = guessed
        self._problem = ""
        self._asked = 0
        self._in_vain = 0
        """Consecutive unanswered requests."""
        self._notice: str | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Poll until a notice arrives or until cancelled."""
        task_status.started()
        while self._notice is None:
            await self._ask()
            if self._guessed and self._in_vain >= VAIN_MAX:
                await self._rest()
            elif self._notice is None and (self._problem or not self._poll.prepares):
                await trio.sleep(ASK_EVERY_S)
        left_s = self._poll.seconds_left(unix_s()) - ASK_EVERY_S - AFTER_S
        log.warning("notice of %s: %s", self._cloud, self._notice)
        self._lifecycle.drain(f"notice of {self._cloud}: {self._notice}", max(1.0, left_s))
        await trio.sleep_forever()

    async def _rest(self) -> None:
        log.warning(
            "notices of %s: the metadata server is unreachable, so only a signal stops this"
            " node gracefully; retrying in %.0f min",
            self._cloud,
            REST_S / 60,
        )
        self._in_vain = 0
        await trio.sleep(REST_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> NoticesSection:
        return {
            "cloud": self._cloud,
            "asked": self._asked,
            "notice": self._notice,
            "problem": self._problem or None,
        }

    async def _ask(self) -> None:
        """Send one request. A failure is recorded and logged once."""
        problem = f"the metadata server does not answer within {ASK_S:g} s"
        with trio.move_on_after(ASK_S):
            try:
                status, body = await trio.to_thread.run_sync(
                    _request,
                    self._address,
                    self._poll.question(),
                    limiter=self._asking,
                    abandon_on_cancel=True,
                )
                self._in_vain = -1  # the server responded
                self._notice = self._poll.answered_untrusted(status, body)
                problem = ""
            except NoticeError as error:
                problem = str(error)
            except (OSError, http.client.HTTPException) as error:
                problem = f"the metadata server cannot be queried: {error or type(error).__name__}"
        self._asked += 1
        self._in_vain += 1
        if problem and problem != self._problem:
            log.warning("notices of %s: %s", self._cloud, problem)
        self._problem = problem


def _request(address: str, question: Question) -> tuple[int, bytes]:
    """Blocking request that ignores redirects and proxies. Raises OSError, HTTPException."""
    parts = urlsplit(address)
    connection = http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=ASK_S)
    try:
        connection.request(question.method, question.path, headers=dict(question.headers))
        answer = connection.getresponse()
        return answer.status, answer.read(ANSWER_BYTES_MAX + 1)
    finally:
        connection.close()
