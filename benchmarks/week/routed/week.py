"""One seeded week of a routed run: what its members and its owner do, and then a quiet end."""

from __future__ import annotations

import itertools
import random
from pathlib import Path
from typing import Final

import torch
import trio

from benchmarks.week.observer import Findings
from benchmarks.week.routed.member import STEP_S, Member
from benchmarks.week.routed.observer import SETTLE_S, Observer
from benchmarks.week.routed.run import STEPS, setting_of
from benchmarks.week.volunteer import World
from benchmarks.week.week import in_world
from murmura.node.stored.members import known_members
from murmura.protocols.amendments.amendment import Access
from murmura.swarm.mode import NotReadyError

_EVENTS: Final = 10
_MEMBERS_MAX: Final = 4


def play(seed: int, files: Path) -> Findings:
    """Play the week of a seed. `files` is a directory for the model, which weeks may share."""
    torch.set_num_threads(1)
    return in_world(setting_of(seed, files), lambda world: Week(world, random.Random(seed)).play())


class Week:
    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self._members: list[Member] = []
        self._observer = Observer(self._members)
        self._apart: list[Member] = []
        """One side of the partition."""
        self._access = Access()

    async def play(self) -> Findings:
        rng = self._rng
        for _ in range(_MEMBERS_MAX - 1):
            await self._join()
        actions = {
            self._join: 1,
            self._leave: 2,
            self._return: 3,
            self._pause: 2,
            self._partition: 2,
            self._fill_or_free_disk: 3,
            self._decide: 4,
            self._restore: 2,
            self._correct: 2,
            self._amend: 2,
        }
        for action in rng.choices(list(actions), list(actions.values()), k=_EVENTS):
            await action()
            await self._wait(rng.choice((1.5, STEP_S, 3 * STEP_S, 6 * STEP_S, SETTLE_S)))
        await self._end()
        return self._observer.findings

    async def _end(self) -> None:
        self._world.disks.full.clear()
        self._apart, self._access = [], Access()
        self._connect()
        for member in self._members:
            if member.mode is None:
                await self._stop(member)
                await member.start()
        await self._wait(SETTLE_S)
        self._observer.check_end()

    async def _wait(self, seconds: float) -> None:
        await trio.sleep(seconds)
        self._observer.look()
        if seconds >= SETTLE_S:
            self._observer.check_settled()

    def _connect(self) -> None:
        """Apply the partition and the allowlist. The spread of amendments has its own simulator."""
        for member in self._members:
            member.access = self._access
        for one, other in itertools.combinations(self._members, 2):
            is_refused = self._access.refuses(one.me) or self._access.refuses(other.me)
            is_apart = (one in self._apart) != (other in self._apart)
            self._world.network.link(one.me, other.me).cut = is_refused or is_apart

    def _pick(self, event: str) -> Member:
        member = self._rng.choice(self._members)
        self._observer.note(event, member)
        return member

    async def _stop(self, member: Member) -> None:
        if not member.is_online:
            return
        has_trained = member.mode and member.mode.progress().step == STEPS
        is_saved = await member.stop()
        has_card = any(card.author == member.me for card in member.store.cards())
        if has_trained and is_saved and not has_card:
            self._observer.fail("silent_losses", f"{member} has left without storing its expert")

    # --- what members do ---

    async def _join(self) -> None:
        if len(self._members) < _MEMBERS_MAX:
            self._members.append(member := Member(self._world, len(self._members)))
            self._observer.note("joins", member)
            self._connect()
            await member.start()
            await trio.sleep(self._rng.uniform(0.5, 10.0))
            member.back_up()

    async def _leave(self) -> None:
        if self._rng.random() < 0.6:
            await self._stop(self._pick("stops"))
        elif (member := self._pick("kills")).is_online:
            await member.kill()

    async def _return(self) -> None:
        if away := [member for member in self._members if member.mode is None]:
            member = self._rng.choice(away)
            self._observer.note("returns", member)
            await self._stop(member)
            await member.start()

    async def _pause(self) -> None:
        await self._stop(member := self._pick("pauses"))
        await member.start(paused=True)

    async def _partition(self) -> None:
        self._apart = [] if self._apart else self._rng.sample(self._members, 2)
        self._observer.note(
            "partitions" if self._apart else "heals", "".join(map(str, self._apart))
        )
        self._connect()

    async def _fill_or_free_disk(self) -> None:
        if full := self._world.disks.full:
            self._observer.note("disks_freed")
            full.clear()
        else:
            full.add(self._pick("full_disks").folder)

    async def _decide(self) -> None:
        """An author withdraws its expert, or publishes it again."""
        member = self._rng.choice(self._members)
        observer = self._observer
        if not member.is_online:
            await member.start()
        if self._rng.random() < 0.5:
            member.back_up()
        publishes = observer.withdrawn.get(member, False)
        try:
            await member.node.set_published(published=publishes)
        except NotReadyError as error:
            if not publishes:
                observer.fail("silent_stalls", f"{member} cannot withdraw: {error}")
            return
        except OSError:
            observer.undecided.add(member)
        else:
            observer.undecided.discard(member)
        observer.withdrawn[member] = not publishes
        observer.note("republications" if publishes else "withdrawals", member)

    async def _restore(self) -> None:
        """A member starts from a backup, while it cannot reach the others."""
        await self._stop(member := self._pick("restored_backups"))
        lost = member.store.cards()
        member.restore()
        self._observer.restored(member, lost)
        self._apart = [member]
        self._connect()
        await member.start()

    async def _correct(self) -> None:
        await self._stop(member := self._pick("corrections"))
        member.correct_data()
        await member.start()

    # --- what the owner does ---

    async def _amend(self) -> None:
        """Restrict the run to the members that the owner's node knows, or lift that."""
        owner = self._members[0]
        link = self._world.network.link
        if self._access.allowlist is not None:
            self._observer.note("allowlists_lifted")
            self._access = Access()
        else:
            near = (m.me for m in self._members if m.is_online and not link(owner.me, m.me).cut)
            self._access = Access(
                allowlist=(owner.me, *near, *known_members(owner.folder, "routed"))
            )
            self._observer.note("allowlists")
            if any(map(self._access.refuses, owner.experts())):
                self._observer.fail("silent_losses", "the allowlist omits the author of an expert")
        self._connect()
