"""The I/O for `protocols.member.pausing`: clocks, CPU load, the persisted pause and its effects.

To pause, a training node drains and re-executes itself (`node.daemon.assembly.daemon`), the only way to
release all memory and the device. It then reads the pause file, rejoins and defers training.
"""

from __future__ import annotations

import logging
import operator
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgpack
import trio

from murmura.node.errors import NodeError
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.files import Writer, write_atomically
from murmura.node.machine.host.limits import usage
from murmura.node.machine.host.logs import DETAIL, DISPLAY, utc_text
from murmura.node.machine.host.other_programs import (
    are_others_hidden,
    others_gpu_mb,
    running_program,
)
from murmura.node.machine.lifecycle.allowance import Allowance
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.member.pausing import Facts, Kept, Pausing, hours_from_text
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.protocols.status.services import AllowanceStatus, PausingSection
from murmura.swarm.runtime.system.readings import cores_busy, on_battery

log = logging.getLogger(__name__)

FILE: Final = "pause.msgpack"
"""In the state directory, because a pause applies to the node across runs."""
LOOK_EVERY_S: Final = 5.0
HAND_OVER_S: Final = 60.0
"""A pause may take longer than a drain, since the machine is not being preempted."""


class PausingService:
    """Service that watches for reasons to pause. Survives restarts of its task."""

    name = "pausing"

    def __init__(
        self,
        config: NodeConfig,
        state_dir: Path,
        lifecycle: NodeLifecycle,
        writer: Writer = operator.call,
        allowance: Allowance | None = None,
    ) -> None:
        self._config = config
        self._allowance = allowance
        self._rival = ""
        self._rivals: object = None
        """The settings by which `_rival` was found; None before the first reading."""
        self._is_gpu_unknown = False
        self._warnings: list[str] = []
        self._reading = trio.Lock()
        self._writer = writer
        self._path = state_dir / FILE
        self._lifecycle = lifecycle
        self._core = Pausing(
            [hours_from_text(text) for text in config.schedule_hours],
            config.schedule_idle_load,
            _read(self._path),
            battery=config.schedule_on_battery,
        )
        self._because: str | None = None
        self._rest = ""
        self._ignores_hours = False
        self._looked: tuple[float, float, float] | None = None
        """The last load sample: its time, the machine's CPU seconds, and our own CPU seconds."""
        self.hand_over_s = max(HAND_OVER_S, config.drain_s)
        self.may_train = trio.Event()
        """Set while training is allowed. Replaced if a pause arrives before training starts."""
        self.training_begun = False
        self.embedded = False
        """The process belongs to a user's program, so it cannot be re-executed."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Poll every few seconds until cancelled."""
        await self.read_rival()
        self._look()
        task_status.started()
        try:
            while True:
                await trio.sleep(LOOK_EVERY_S)
                await self.read_rival()
                self._look()
        finally:
            if self._allowance:
                self._allowance.count(unix_s(), is_last=True)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> PausingSection:
        until = self._core.kept.until_unix_s
        needs_resume = self._core.kept.asked and until is None
        has_end = self._because not in (None, self._rest) and not needs_resume
        allowance: AllowanceStatus = self._allowance.status() if self._allowance else {}
        now_s = unix_s()
        return {
            "paused": self._because is not None,
            "reason": self._because,
            "until": utc_text(until) if until is not None else None,
            "needs_resume": needs_resume,
            "seconds_left": self._seconds_left() if has_end else None,
            "is_resting": self._because == self._rest,
            "is_manual": self._core.kept.asked,
            "outside_hours": self._allowed_unix_s(now_s) > now_s,
            "hours_waived": self._core.kept.waived_until_unix_s is not None,
            "hours": list(self._config.schedule_hours),
            "warnings": list(self._warnings),
            **allowance,
        }

    def pause(self, for_s: float | None) -> PausingSection:
        """Pause at the operator's request. Raises NodeError in a script."""
        if self.embedded:
            raise NodeError("this node runs inside a script: end the script instead")
        self._core.ask(None if for_s is None else unix_s() + for_s)
        self._writer(self._write)
        self._look()
        return self.status()

    def resume(self) -> dict[str, Any]:
        """Resume training unless the schedule forbids it."""
        was_paused = self._because is not None
        self._core.take_back()
        self._writer(self._write)
        self._look()
        return {**self.status(), "was_paused": was_paused, "delay": self._lifecycle.delay or None}

    def train_now(self) -> dict[str, Any]:
        """Resume, and ignore the hours until they next begin."""
        self._core.waive_hours(self._allowed_unix_s(unix_s()))
        return self.resume()

    @property
    def is_resting(self) -> bool:
        return bool(self._rest)

    def rest(self, reason: str) -> None:
        """Pause until `wake`. Unlike an operator's pause, this is not stored."""
        self._rest = reason
        if self._rivals is not None:
            self._look()

    def wake(self, *, at_any_hour: bool = False) -> None:
        self._ignores_hours = at_any_hour
        self.rest("")

    def configure(self, config: NodeConfig) -> None:
        """Apply a changed schedule and allowance."""
        self._config = config
        hours = [hours_from_text(text) for text in config.schedule_hours]
        self._core.configure(hours, config.schedule_idle_load, battery=config.schedule_on_battery)
        self._writer(self._write)
        if self._allowance:
            self._allowance.limit(config.traffic_gb_month, unix_s())
        if self._rivals is not None:
            self._look()

    async def read_rival(self) -> None:
        """Look for the programs to which the node yields, and note the rules that cannot work."""
        async with self._reading:
            config = self._config
            if config.yields_to_programs:
                find = partial(self._find_rival, config)
                self._rival = await trio.to_thread.run_sync(find, abandon_on_cancel=True)
            else:
                self._rival = ""
            if (rivals := (config.schedule_programs, config.schedule_gpu_mb)) != self._rivals:
                self._rivals = rivals
                self._core.redefine_rivals()
            known, self._warnings = self._warnings, list(self._rule_warnings(config))
            for warning in self._warnings:
                if warning not in known:
                    log.warning("%s", warning)

    # --- helpers ---

    def _seconds_left(self) -> int | None:
        """Return how long the node stays paused, if that is known."""
        now_s = unix_s()
        end_s = self._allowance.available_unix_s(now_s) if self._allowance else now_s
        end_s = max(end_s, self._core.kept.until_unix_s or 0.0)
        if (free_s := self._core.free_s) is not None:
            end_s = max(end_s, now_s + free_s - trio.current_time())
        if end_s >= (self._core.kept.waived_until_unix_s or 0.0):
            end_s = self._allowed_unix_s(end_s)
        return round(end_s - now_s) if end_s > now_s else None

    def _allowed_unix_s(self, earliest_s: float) -> float:
        """Return the first time at which the hours allow training."""
        local = time.localtime(earliest_s)
        if minutes := self._core.minutes_until_allowed(60 * local.tm_hour + local.tm_min):
            return time.mktime((*local[:4], local.tm_min + minutes, 0, 0, 0, -1))
        return earliest_s

    def _rule_warnings(self, config: NodeConfig) -> Iterator[str]:
        if config.schedule_gpu_mb is not None and self._is_gpu_unknown:
            yield "the rule for GPU memory has no effect without nvidia-smi; name the programs instead"
        if config.schedule_programs and are_others_hidden():
            yield "the rule for programs cannot see those of other users; a unit needs ProtectProc=default"

    def _find_rival(self, config: NodeConfig) -> str:
        if name := running_program(config.schedule_programs):
            return f"{name} is running"
        if (limit_mb := config.schedule_gpu_mb) is None:
            return ""
        used_mb = others_gpu_mb(config.device)
        self._is_gpu_unknown = used_mb is None
        if used_mb is None or used_mb <= limit_mb:
            return ""
        return f"other programs use more than {limit_mb:,} MB of the GPU"

    def _look(self) -> None:
        had_rival = bool(self._core.rival)
        before = self._core.kept
        local = time.localtime(unix_s())
        because = self._core.observe(
            Facts(
                now_s=trio.current_time(),
                now_unix_s=unix_s(),
                minute=60 * local.tm_hour + local.tm_min,
                others_cores=self._others_cores(),
                on_battery=on_battery(),
                rival=self._rival,
                rest=self._rest,
                ignores_hours=self._ignores_hours,
                is_allowance_used=bool(self._allowance and self._allowance.count(unix_s())),
            )
        )
        if self._core.kept != before:
            self._writer(self._write)
        if because != self._because:
            self._because = because
            extra = DETAIL if self._rest or self._ignores_hours else DISPLAY
            log.info("paused: %s" if because else "no longer paused%s", because or "", extra=extra)
        if had_rival and not self._core.rival and self._lifecycle.takes_work and not self.embedded:
            # The free memory is measured once per process, and the rival has lowered it.
            self._lifecycle.drain_to_restart(
                "to use the memory that is free again", self.hand_over_s
            )
        else:
            self._act()

    def _act(self) -> None:
        """Pause or resume the node as required, unless it is shutting down."""
        if not self._lifecycle.takes_work or self.embedded:
            self.may_train.set()
            return
        if self._because is None:
            self._lifecycle.resumed("the pause is over")
            self.may_train.set()
        elif self.training_begun:
            deadline_s = self._config.drain_s if self._core.rival else self.hand_over_s
            self._lifecycle.drain_to_pause(self._because, deadline_s)
        else:
            if self.may_train.is_set():
                self.may_train = trio.Event()
            self._lifecycle.paused(self._because)

    def _others_cores(self) -> float | None:
        """Return how many cores other programs have used since the last sample."""
        if self._config.schedule_idle_load is None:
            self._looked = None
            return None
        now_s = trio.current_time()
        all_s = cores_busy()
        ours_s = usage().cpu_seconds
        last = self._looked
        self._looked = (now_s, all_s, ours_s)
        if last is None or now_s <= last[0]:
            return None
        return max(0.0, (all_s - last[1]) - (ours_s - last[2])) / (now_s - last[0])

    def _write(self) -> None:
        write_atomically(self._path, bytes(msgpack.packb(encode(self._core.kept))))


def _read(path: Path) -> Kept:
    """Load the stored pause. An unreadable file means no pause; the operator can pause again."""
    try:
        return decode(Kept, unpack_untrusted(path.read_bytes()))
    except FileNotFoundError:
        return Kept()
    except (OSError, RemoteProtocolError, SchemaError) as error:
        log.warning("the saved pause cannot be read: %s", error)
        return Kept()
