"""All events, with the commands that they use and the weeks in which they can happen."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks.week.events import accidents, members, owner
from benchmarks.week.events.scene import Scene
from benchmarks.week.group import SETUPS, Setup
from testkit.world.kinds import Kind


@dataclass(frozen=True, slots=True)
class Event:
    play: Callable[[Scene], Awaitable[None]]
    commands: tuple[str, ...] = ()
    """Those that it runs, or that its repair does."""
    weight: int = 1
    modes: tuple[str, ...] = ()
    """Empty means all."""
    setups: tuple[Setup, ...] = SETUPS
    data: str = ""

    @property
    def is_common(self) -> bool:
        return not (self.modes or self.data) and self.setups == SETUPS

    def fits(self, kind: Kind, setup: Setup) -> bool:
        is_of_mode = not self.modes or kind.mode in self.modes
        return is_of_mode and setup in self.setups and self.data in ("", kind.data)


_ROUTED: Final = ("routed",)
EVENTS: Final = {
    "kill": Event(accidents.kill, weight=3),
    "kill_in_exchange": Event(accidents.kill_in_exchange, weight=5, modes=("collective",)),
    "kill_all": Event(accidents.kill_all),
    "sleep": Event(accidents.sleep, weight=2),
    "partition": Event(accidents.partition, weight=3),
    "broken_link": Event(accidents.broken_link, weight=2),
    "clock_jump": Event(accidents.clock_jump, weight=2),
    "wrong_clock": Event(accidents.wrong_clock, weight=2),
    "damaged_files": Event(accidents.damaged_files, weight=3),
    "full_disk": Event(accidents.full_disk, weight=2),
    "service_crash": Event(accidents.service_crash, weight=2),
    "faulty_host": Event(accidents.faulty_host, weight=7),
    "relay_outage": Event(accidents.relay_outage, weight=3, setups=("relay",)),
    "missing_shards": Event(accidents.missing_shards, weight=4, data="shards"),
    "deleted_cache": Event(accidents.deleted_cache, weight=3, data="shards"),
    "stop": Event(members.stop, ("drain",), weight=2),
    "return": Event(members.come_back, ("run",), weight=2),
    "evening": Event(members.evening, weight=3),
    "outrun": Event(members.outrun),
    "join": Event(members.join),
    "join_while_all_are_away": Event(
        members.join_while_all_are_away, modes=("collective", "gossip")
    ),
    "pause": Event(members.pause, ("pause", "resume"), weight=2),
    "hours": Event(members.hours, ("config set", "resume --now")),
    "allowance": Event(members.allowance),
    "leave": Event(members.leave, ("leave",), weight=5),
    "prune": Event(members.prune, ("runs prune",)),
    "remove_run": Event(partial(members.delete, "runs rm"), ("runs rm", "resume --force")),
    "delete_checkpoints": Event(
        partial(members.delete, "checkpoints delete"), ("checkpoints delete",)
    ),
    "local_ban": Event(members.local_ban, ("ban", "pardon")),
    "withdraw": Event(members.withdraw, ("experts",), weight=5, modes=_ROUTED),
    "correct_data": Event(members.correct_data, weight=3, modes=_ROUTED),
    "restore_backup": Event(members.restore_backup, weight=3, modes=_ROUTED),
    "extend": Event(owner.extend, ("amend --steps", "amend --tokens", "amend --passes"), weight=2),
    "change_rate": Event(owner.halve_rate, ("amend --lr",)),
    "replace_data": Event(owner.replace_data, ("amend --data",), data="text"),
    "rewind": Event(
        partial(owner.amend, "--rewind best --steps +4"),
        ("amend --rewind",),
        weight=2,
        modes=("collective", "pipeline"),
    ),
    "recut": Event(owner.recut, ("amend --recut",), weight=4, modes=("pipeline",)),
    "ban": Event(
        partial(owner.exclude, "amend --ban", "amend --unban"), ("amend --ban", "amend --unban")
    ),
    "allowlist": Event(
        owner.allowlist,
        ("amend --allowlist", "amend --allow", "amend --disallow"),
        setups=("job", "relay"),
    ),
    "remove_guest": Event(
        partial(owner.exclude, "admit --remove", "admit"), ("admit",), weight=3, setups=("guests",)
    ),
    "change_key": Event(owner.change_key, ("amend --owner",), setups=("job", "relay", "guests")),
    "queue": Event(partial(owner.queue, ""), ("team add",), setups=("team",)),
    "start_next_run": Event(
        partial(owner.queue, "--now"), ("team remove",), weight=2, setups=("team",)
    ),
}
