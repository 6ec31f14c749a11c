"""Fetches shards and tokenizes blocks in the background, ahead of the positions that a node trains.

A failure is reported and retried for as long as it lasts. Only a shard that no member can read is replaced.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, TypeVar

import trio

from murmura.protocols.run.files import NamedFile
from murmura.protocols.shown import counted
from murmura.protocols.status.mode import ShardsStatus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.cache import CacheFullError
from murmura.swarm.inputs.data.shards.lookahead import Download, downloads, expected_blocks
from murmura.swarm.inputs.data.shards.opening import Opening
from murmura.swarm.inputs.data.shards.order import Block
from murmura.swarm.inputs.data.shards.packing import Tokens
from murmura.swarm.inputs.data.shards.store import UnavailableError, UnreadableShardError
from murmura.swarm.inputs.data.shards.text import ShardedText
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

NEXT_SHARDS: Final = "the next shards"
"""What a node without data is waiting for, in its status."""
_RETRY_S: Final = 2.0
_RETRY_MAX_S: Final = 60.0
_SPOT_PAIRS_MAX: Final = 8
"""Each may need two further blocks."""
_NAMED_MAX: Final = 3
_LEFT_OUT_SHARE: Final = 0.15
_LEFT_OUT_TOKENS: Final = 1 << 20
"""The operator is warned beyond both of these, or beyond the share after half a pass."""

FromMembers: TypeAlias = Callable[[NamedFile, Path], Awaitable[None]]
"""Downloads a shard to a path. Raises DataError."""
T = TypeVar("T")


class Feed:
    """The `DataSource` of a sharded corpus. All methods are for the event loop."""

    def __init__(self) -> None:
        self._text: ShardedText | None = None
        self._failure: DataError | None = None
        self._needed: list[Block] = []
        self._awaited: list[list[Block]] = []
        self._expected: list[Block] = []
        self._end = 0
        self._served: Sequence[int] = ()
        """The positions that were last made ready, whose blocks are `_needed`."""
        self._changed = Changes()
        self._lacking: frozenset[int] = frozenset()
        """The shards that the latest wait began without."""
        self._redirected = Changes()
        """Notified when those change, so that the pause after a failure delays no other shard."""
        self._fetching = trio.Lock()
        self._from_members: FromMembers | None = None
        self._problems: dict[str, str] = {}
        self._waited_s = 0.0

    # --- for a mode ---

    async def opened(self) -> ShardedText:
        """Wait for the shard list and the validation rows. Raises DataError after `give_up`."""
        while self._text is None:
            if self._failure is not None:
                raise self._failure
            await self._changed.wait()
        return self._text

    def expect(self, positions: Sequence[range], *, end: int) -> None:
        """Prepare these positions in this order, in place of earlier ones. The run stops near `end`."""
        if self._text is not None:
            blocks = expected_blocks(self._text.order, positions, eager=bool(self._served))
            self._end = end if self._served else 0
            if blocks != self._expected:
                self._expected = blocks
                self._want()

    def has(self, positions: Sequence[int]) -> bool:
        """Tell whether these positions can be read without blocking."""
        text = self._text
        if text is None:
            return False
        return positions == self._served or all(
            text.order.locate(at)[0] in text for at in positions
        )

    async def ready(self, positions: Sequence[int]) -> None:
        """Wait until these positions can be read without blocking. They stay so until another call returns."""
        text = await self.opened()
        began_s = trio.current_time()
        if positions == self._served:
            return
        blocks = list(dict.fromkeys(text.order.locate(at)[0] for at in positions))
        self._awaited.append(blocks)
        lacking = frozenset(b.shard for b in blocks if not (b in text or text.store.has(b.shard)))
        if lacking != self._lacking:
            self._lacking = lacking
            self._redirected.notify()
        self._want()
        try:
            while not all(block in text for block in blocks):
                await self._changed.wait()
        finally:
            self._awaited.remove(blocks)
            if self._served and not self._awaited:
                self._waited_s += trio.current_time() - began_s
        self._needed = blocks
        self._served = positions
        self._want()

    async def at_hand(self, pairs: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
        """Prepare the first pairs of positions that need no download, and return them."""
        text = await self.opened()
        found = []
        for pair in pairs:
            blocks = [text.order.locate(position)[0] for position in pair]
            if all(block in text or text.store.has(block.shard) for block in blocks):
                try:
                    await in_thread(text.rows, pair)
                except DataError:
                    break
                found.append(pair)
            if len(found) == _SPOT_PAIRS_MAX:
                break
        return tuple(found)

    async def rows_near(self, position: int) -> Sequence[Tokens]:
        """Return the rows of a position's block, or none if its shard cannot be fetched now."""
        text = await self.opened()
        block, _ = text.order.locate(position)
        try:
            if block in text:
                return text.load(block)
            await self._fetch(text, block.shard, {wanted.shard for wanted in self._wanted})
            return await in_thread(text.tokenize, block)
        except DataError as error:
            log.info("rows not sampled: %s", error)
            return ()

    # --- for the status ---

    @property
    def is_open(self) -> bool:
        return self._text is not None

    @property
    def problems(self) -> tuple[str, ...]:
        return tuple(self._problems.values())

    @property
    def is_stalled(self) -> bool:
        """Whether a step is waiting for a shard."""
        text = self._text
        blocks = itertools.chain(*self._awaited)
        return text is not None and not all(b in text or text.store.has(b.shard) for b in blocks)

    @property
    def warnings(self) -> tuple[str, ...]:
        text = self._text
        return (
            tuple(filter(None, (_unreadable_warning(text), _left_out_warning(text))))
            if text
            else ()
        )

    def detail(self) -> ShardsStatus:
        if (text := self._text) is None:
            return {}
        return {
            "count": len(text.store.shards),
            "downloaded_bytes": text.store.downloaded_bytes,
            "cache_bytes": text.store.cache.byte_count,
            "tokens_read": text.tokens_read,
            "tokens_left_out": text.tokens_left_out,
            "rows_without_text": text.store.unusable_rows,
            "unreadable": len(text.store.unreadable),
            "wait_seconds": round(self._waited_s, 3),
        }

    # --- for the node ---

    async def run(self, opening: Opening, from_members: FromMembers) -> None:
        """Work until cancelled."""
        text = opening.text
        self._failure = None
        self._from_members = from_members
        text.store.is_stopped = False
        try:
            while opening.missing:
                await self.retrying("shard", partial(self._advance, opening))
            self._text = text
            self._changed.notify()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tokenize, text)
                await self._download(text)
        finally:
            text.store.is_stopped = True

    def shards_in_use(self) -> set[str]:
        """Return the hashes of the shards that training would fetch again at once."""
        if (text := self._text) is None:
            return set()
        current = downloads(text.order, self._wanted, text.__contains__, end=0)
        return {text.store.shards[text.store.source_of(item.shard)].sha256 for item in current}

    def give_up(self) -> None:
        """Let `opened` fail with the current problem."""
        self._failure = DataError("; ".join(self.problems))
        self._problems.clear()
        self._changed.notify()

    async def retrying(self, topic: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt until it raises no DataError, which is a problem meanwhile."""
        pause_s = _RETRY_S
        while True:
            redirected = self._redirected.upcoming()
            try:
                result = await attempt()
            except DataError as error:
                if self._problems.get(topic) != str(error):
                    log.warning("data unavailable, retrying: %s", error)
                self._problems[topic] = str(error)
            else:
                self._problems.pop(topic, None)
                return result
            with trio.move_on_after(pause_s):
                await redirected.wait()
            pause_s = min(_RETRY_MAX_S, 1.5 * pause_s)

    @property
    def _wanted(self) -> list[Block]:
        return [*itertools.chain(*self._awaited), *self._needed, *self._expected]

    def _want(self) -> None:
        assert self._text is not None
        self._text.wanted = frozenset(self._wanted)
        self._changed.notify()

    async def _advance(self, opening: Opening) -> None:
        with suppress(UnreadableShardError):  # `advance` passes over it
            await self._fetch(opening.text, opening.missing[0].shard, ())
        await in_thread(opening.advance)

    async def _tokenize(self, text: ShardedText) -> None:
        async def load_next() -> bool:
            for block in self._wanted:
                if block not in text and text.store.has(block.shard):
                    try:
                        await in_thread(text.load, block)
                    except DataError:
                        if text.store.has(block.shard):
                            raise  # otherwise its text was deleted, and `_download` takes over
                    return True
            return False

        await self._keep_working("tokens", load_next)

    async def _download(self, text: ShardedText) -> None:
        postponed: frozenset[int] = frozenset()

        def is_due(download: Download) -> bool:
            is_postponed = download.is_early and postponed == frozenset(download.keep)
            return not (text.store.has(download.shard) or is_postponed)

        async def fetch_next() -> bool:
            nonlocal postponed
            if not (self._awaited or self._expected):
                return False
            every = downloads(text.order, self._wanted, text.__contains__, end=self._end)
            if (download := next(filter(is_due, every), None)) is None:
                return False
            try:
                await self._fetch(text, download.shard, download.keep, is_early=download.is_early)
            except CacheFullError:
                if not download.is_early:
                    raise
                postponed = frozenset(download.keep)
            return True

        await self._keep_working("shard", fetch_next)

    async def _fetch(
        self, text: ShardedText, shard: int, keep: Collection[int], *, is_early: bool = False
    ) -> None:
        assert self._from_members is not None
        async with self._fetching:
            known = text.store.unreadable
            try:
                await _fetch(text, shard, keep, self._from_members, is_early=is_early)
            finally:
                for new in text.store.unreadable.keys() - known:
                    log.warning("all members skip a shard: %s", text.store.unreadable[new])

    async def _keep_working(self, topic: str, work: Callable[[], Awaitable[bool]]) -> None:
        """`work` chooses its task again on each attempt, and returns False if there is none."""
        while True:
            changed = self._changed.upcoming()
            if await self.retrying(topic, work):
                self._changed.notify()
            else:
                await changed.wait()


async def _fetch(
    text: ShardedText,
    shard: int,
    keep: Collection[int],
    from_members: FromMembers,
    *,
    is_early: bool,
) -> None:
    """Members are asked last, because their upload bandwidth is needed for training."""
    store = text.store
    downloaded = None
    while True:
        try:
            await in_thread(partial(store.fetch, shard, keep, is_early=is_early))
        except UnavailableError as unavailable:
            if (source := store.source_of(shard)) == downloaded:
                raise
            path = await in_thread(partial(store.reserve, source, keep, is_early=is_early))
            try:
                await from_members(store.shards[source], path)
            except DataError as error:
                raise UnavailableError(f"{unavailable}; {error}") from error
            store.downloaded_bytes += store.shards[source].byte_count
            downloaded = source
        else:
            return


def _unreadable_warning(text: ShardedText) -> str:
    if not (unreadable := text.store.unreadable):
        return ""
    named = "; ".join(itertools.islice(unreadable.values(), _NAMED_MAX))
    return f"all members skip {counted(len(unreadable), 'shard')}, and repeat other text instead: {named}"


def _left_out_warning(text: ShardedText) -> str:
    least = min(_LEFT_OUT_TOKENS, _LEFT_OUT_SHARE * text.order.pass_rows * text.context / 2)
    if text.tokens_left_out < max(least, _LEFT_OUT_SHARE * text.tokens_read):
        return ""
    share = text.tokens_left_out / text.tokens_read
    return (
        f"the shards have more tokens than their sample suggested, so {share:.0%} of"
        " those read here were left out of their pass"
    )


async def in_thread(function: Callable[..., T], *arguments: object) -> T:
    """A stopping node does not wait for a download or a parser."""
    return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)
