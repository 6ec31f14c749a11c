"""The volunteers of one week, what is wrong with their machines, and how they repair it."""

from __future__ import annotations

import random
import shutil
import string
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Literal, get_args

import trio

from benchmarks.week.findings import Findings
from benchmarks.week.forcing import Forcing
from murmura.protocols.ids import PeerID
from testkit.world.kinds import Kind, Run
from testkit.world.node import Node
from testkit.world.relay import Relay
from testkit.world.world import World

Setup = Literal["team", "job", "relay", "guests"]
"""Members follow a queue, exit with an export, connect through a relay, or need to be admitted."""
SETUPS: Final[tuple[Setup, ...]] = get_args(Setup)
MEMBERS_MIN: Final = 3
MEMBERS_MAX: Final = 5
BASE_MODEL: Final = Path("base")
"""A copy of the founder's, which outlasts its machine."""


class Group:
    def __init__(
        self, world: World, kind: Kind, setup: Setup, rng: random.Random, two_devices: str = ""
    ) -> None:
        self.world = world
        self.setup = setup
        self.rng = rng
        self.findings = Findings()
        self.run = Run(world, kind)
        self.relay = Relay(world.internet) if setup == "relay" else None
        self.founder = world.node("a")
        self.members = [self.founder]
        """Those that have not left for good, oldest first. The first holds the owner's key."""
        self.joining_verb = "run"
        self.busy: set[Node] = set()
        """Members that an event is stopping or starting."""
        self.to_undo: list[tuple[Node, str]] = []
        """The commands that end an exclusion."""
        self.delivers = False
        """Members pass `--deliver`, which `murmura join` implies."""
        self.is_revised = False
        """The job's next version has begun, for which there is no undisturbed run."""
        self.has_lost_disk = False
        self.forcing = Forcing(self.findings)
        self.short_of_room: set[object] = set()
        """The processes that have run on a full disk."""
        self.faulty: Node | None = None
        """The one member that has computed wrongly, at any time."""
        self.faulty_steps: set[int] = set()
        """Those of a pipeline that it has worked on meanwhile."""
        self.has_subtle_fault = False
        """It may have passed an audit, or has ended before one."""
        self.device_repairs = ExitStack()
        self.editions: dict[Node, int] = {}
        """How often each member has corrected its own data."""
        self._two_devices = two_devices
        self._admitted: set[PeerID] = set()
        """The further nodes that the owner has been asked to admit."""
        self._lines: dict[Node, str] = {}

    async def start(self) -> None:
        founder = self.founder
        if self.setup == "guests":
            self.run.kind = self.run.kind.with_keys({"security.owner": f'"{founder.peer_id}"'})
        relay = f"--relay-token {self.relay.token.to_text()}" if self.relay else ""
        found = self.run.train if founder.verb == "train" else self.run.found
        await found(founder, f"{relay} {self._flags(founder)}")
        self._lines[founder] = founder.line
        if self.run.kind.base is not None:
            shutil.copytree(founder.files / f"{self.run.name}-base", BASE_MODEL)
        await self.world.until(self.online)
        await self.repair()
        if self._two_devices:  # its further node may need to be admitted
            await self.world.until(lambda: self.world.nodes[self._two_devices].further)
            await self.repair()

    # --- who is there ---

    @property
    def owner(self) -> Node:
        return self.members[0]

    def online(self) -> list[Node]:
        """Return the members that answer, which includes the paused ones."""
        return [node for node in self.members if node.participation and not node.is_asleep]

    def active(self) -> list[Node]:
        return [node for node in self.online() if not node.is_paused]

    def stopped(self) -> list[Node]:
        return [node for node in self.members if not node.is_running]

    def reachable_from(self, node: Node) -> list[Node]:
        """Return the online members with which this one could talk, and itself."""
        if self.to_undo or (self.relay and not self.relay.is_running):
            return [node]
        apart = self.world.internet.apart
        if self.relay and node.name in apart:
            return [node]
        side = [each for each in self.online() if (each.name in apart) == (node.name in apart)]
        return [each for each in side if not self.world.internet.lacks_detour(node.name, each.name)]

    def waits_for_room(self, node: Node) -> bool:
        """Tell whether a node reports that it delays a restart, which would lose unsaved results."""
        is_delayed = node.participation and node.participation.machine.lifecycle.delay
        return bool(is_delayed) and self.is_full(node)

    def is_full(self, node: Node) -> bool:
        return node.state_dir in self.world.disks.full

    def note_full_disks(self) -> None:
        self.short_of_room.update(node.daemon for node in self.members if self.is_full(node))

    def job_export(self, node: Node) -> Path:
        return node.files / "result"

    # --- what they do ---

    async def add_member(self, flags: str = "") -> Node | None:
        """A newcomer needs an invite, and is on the side of the member that gives it."""
        world = self.world
        hosts = [node for node in self.online() if node.run and node not in self.busy]
        if not hosts or len(self.members) >= MEMBERS_MAX:
            return None
        host = hosts[0]
        node = world.node(string.ascii_lowercase[len(world.nodes)])
        node.verb = self.joining_verb
        if host.name in world.internet.apart:
            world.internet.partition(node.name, *world.internet.apart)
        if not await self._join(node, host, flags):
            return None
        self.members.append(node)
        self.findings.note("newcomers", node)
        if self.setup == "guests":
            await world.within(5.0, lambda: node.participation)
            self.to_undo.append((self.founder, f"admit {node.peer_id}"))
            await self.end_exclusions()
        return node

    def bring_back(self, node: Node, flags: str = "", *, stays: bool = False) -> None:
        """Repeat a stopped member's first command. One that `stays` omits `--exit-when-done`."""
        line = self._lines[node]
        if node in self.stopped():
            node.start(f"{line.replace('--exit-when-done', '') if stays else line} {flags}")

    def change_command(self, node: Node, old: str, new: str) -> None:
        """Start a stopped member with other flags, from now on."""
        self._lines[node] = self._lines[node].replace(old, new)
        self.bring_back(node)

    def remove(self, node: Node) -> None:
        """Delete all files of a stopped member."""
        self.members.remove(node)
        self.world.disks.full.discard(node.state_dir)
        shutil.rmtree(node.state_dir)
        shutil.rmtree(node.files)

    async def end_exclusions(self) -> None:
        for node, line in tuple(self.to_undo):
            undoing = await node.murmura(line) if node in self.members else None
            # Allowing a member also lifts its ban.
            is_done = not undoing or undoing.code == 0 or "these settings already" in undoing.stderr
            if is_done and (node, line) in self.to_undo:
                self.to_undo.remove((node, line))

    async def repair(self, *, stays: bool = False) -> None:
        """End every fault but wrong clocks, and replace those who have left, without waiting."""
        self.world.internet.partition()
        self.world.internet.break_link()
        self.note_full_disks()
        self.world.disks.full.clear()
        self.device_repairs.close()
        if self.relay and not self.relay.is_running:
            self.relay.start()
        for node in self.rng.sample(self.members, len(self.members)):
            await self._repair_machine(node, stays)
        await self.forcing.follow_advice(
            self.active(), self.faulty, has_lost_disk=self.has_lost_disk
        )
        await trio.sleep(2.0)
        await self.end_exclusions()
        while len(self.members) < MEMBERS_MIN and await self.add_member():
            pass

    async def _repair_machine(self, node: Node, stays: bool) -> None:
        node.wake()
        if self.setup == "guests":
            self.to_undo += [
                (self.founder, f"admit {p}") for p in node.further.keys() - self._admitted
            ]
            self._admitted.update(node.further)
        if self.run.kind.data == "shards" and (node.files / self.run.name).exists():
            self.run.write_data(node)
        if node.is_paused and "--traffic-gb-month" in node.line:
            await node.stop()
        elif node.is_paused:
            await node.murmura("resume")
        elif self._needs_invite(node) and (hosts := [n for n in self.online() if n.run]):
            await self.invite_again(node, hosts[0])
        self.bring_back(node, stays=stays)

    async def invite_again(self, node: Node, host: Node) -> None:
        await node.stop()
        await self._join(node, host)

    def _needs_invite(self, node: Node) -> bool:
        """The member that has invited it may have left before it could join."""
        return bool(node.participation) and not node.run and len(self._lines) > len(self.members)

    async def _join(self, node: Node, host: Node, flags: str = "") -> bool:
        invite = await host.murmura("invite")
        if invite.code != 0:
            return False
        code = next(word for word in invite.stdout.split() if word.startswith("murmura1"))
        self.run.start_node(node, f"--join {code} {self._flags(node)} {flags}")
        self._lines[node] = node.line
        return True

    def _flags(self, node: Node) -> str:
        has_corpus = self.run.kind.data == "shards" and node.name == "c"
        flags = f"--data {self.run.write_data(node)}" if has_corpus else ""
        if node.name == self._two_devices:
            flags += " --device cpu,cpu"
        if self.delivers and node is not self.founder:
            flags += " --deliver"
        if self.setup == "team" or self.is_revised:
            return f"{flags} --follow"
        if self.setup == "job":
            return f"{flags} --export {self.job_export(node)} --exit-when-done"
        return flags
