"""The vote file over the lives of a node: whom it waits as, when that is over, and a vote that cannot be read."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack
import trio

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.recovery.restart_events import Disk
from murmura.protocols.pipeline.recovery.restart_messages import Offer
from murmura.protocols.pipeline.view import Ballot, Member, Record, StageCommit
from murmura.protocols.schema import encode
from murmura.swarm.pipeline.recovery.journal import Journal
from murmura.swarm.pipeline.recovery.restarting import FromDisk, Restarting, read_disk
from murmura.swarm.pipeline.recovery.vote_file import VOTE, Kept, read_vote, write_vote
from testkit import virtual_time
from testkit.patience import PATIENCE_S
from testkit.protocols.pipeline.swarm import peer_ids

RUN = RunID(b"a" * 32)
ME, OTHER = peer_ids(2)
NEWEST = Record(index=5, step=4, lead=ME, members=(Member(ME, 1, 0, 0), Member(OTHER, 1, 0, 0)))
CLAIM = Offer(0, 4, 0, bytes(32), bytes(32))


class Nobody:
    """A network on which nothing arrives."""

    def cast_nowait(self, peer: object, service: str, message: object) -> None: ...


def with_node(
    folder: Path,
    body: Callable[[Restarting], Awaitable[None]],
    *,
    problem: str = "",
    claims: tuple[Offer, ...] = (CLAIM,),
) -> None:
    """Run `body` beside a node that waits as 7."""
    caller: Any = Nobody()

    async def main() -> None:
        disk = Disk(newest=NEWEST, claims=claims, may_vote=not problem)
        node = Restarting(
            RUN,
            ME,
            7,
            LedgerSettings(stages=1, microbatches=1, steps=9, silence_s=1.0),
            FromDisk(disk, {}, {}, problem),
            caller,
            folder,
            random.Random(1),
            new_epoch=False,
            gives_way=False,
            is_private=False,
            begin=lambda record, offer: None,
            note=lambda record: None,
        )
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.run)
                await body(node)
                nursery.cancel_scope.cancel()

    virtual_time.run(main)


async def until_kept(folder: Path, kept: Kept) -> None:
    """The disk is another thread's: there is no event to wait for."""
    for _ in range(1000):
        if (folder / VOTE).exists() and _read(folder) == kept:
            return
        await trio.sleep(0.01)
    raise AssertionError("that was not written")


def _read(folder: Path) -> Kept | None:
    return None if (folder / VOTE).read_bytes() == b"torn" else read_vote(folder / VOTE, RUN)


def test_whom_a_node_waits_as_is_on_its_disk_until_it_begins(tmp_path: Path) -> None:
    async def body(node: Restarting) -> None:
        await until_kept(tmp_path, Kept(incarnation=7))
        await node.begins()
        assert _read(tmp_path) == Kept()

    with_node(tmp_path, body)


def test_who_joins_as_a_newcomer_is_somebody_else_the_next_time(tmp_path: Path) -> None:
    async def body(node: Restarting) -> None:
        await until_kept(tmp_path, Kept(incarnation=7))
        node.in_run()
        node.in_run()
        await until_kept(tmp_path, Kept())

    with_node(tmp_path, body)


def test_a_node_without_offers_never_stores_its_incarnation(tmp_path: Path) -> None:
    write_vote(tmp_path / VOTE, RUN, Kept(incarnation=6))

    async def body(node: Restarting) -> None:
        await until_kept(tmp_path, Kept())

    with_node(tmp_path, body, claims=())


def test_a_vote_that_cannot_be_read_stays_until_this_node_is_in_the_run(tmp_path: Path) -> None:
    (tmp_path / VOTE).write_bytes(b"torn")

    async def body(node: Restarting) -> None:
        assert node.problem == "torn"
        await node.begins()
        assert _read(tmp_path) is None, "the journal has not got the record yet"
        node.in_run()
        await until_kept(tmp_path, Kept())
        assert node.problem == ""

    with_node(tmp_path, body, problem="torn")


def test_a_life_that_ends_while_it_waits_leaves_its_name_and_its_vote(tmp_path: Path) -> None:
    write_vote(tmp_path / VOTE, RUN, Kept(incarnation=7))

    async def body(node: Restarting) -> None:
        await trio.sleep(0.05)

    with_node(tmp_path, body)
    assert _read(tmp_path) == Kept(incarnation=7)


def test_whoever_was_there_since_the_oldest_checkpoint_may_have_something(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "records")
    a, b, c, d = peer_ids(4)
    for index, there in enumerate([(a, d), (a, b, c), (a, c), (a,)]):
        journal.append(committed(index, *there))
    found = read_disk(tmp_path, tmp_path / "records", RUN, [checkpoint_of(committed(2, a, c))])
    assert found is not None
    assert found.disk.newest == committed(3, a)
    assert set(found.disk.others) == {a, b, c}


def test_a_node_without_a_checkpoint_comes_back_only_if_the_others_need_its_vote(
    tmp_path: Path,
) -> None:
    journal = Journal(tmp_path / "records")
    journal.append(committed(0, ME, OTHER))
    journal.append(committed(1, ME))
    found = read_disk(tmp_path, tmp_path / "records", RUN, [], me=ME)
    assert found is not None
    assert (found.disk.claims, found.disk.newest) == ((), committed(1, ME))
    assert read_disk(tmp_path, tmp_path / "records", RUN, [], me=OTHER) is None
    assert read_disk(tmp_path, tmp_path / "nothing", RUN, [], me=ME) is None


def committed(index: int, *members: PeerID) -> Record:
    """Return a record that commits a step of one stage."""
    found = tuple(Member(peer, 1, 0, 0) for peer in sorted(members))
    return Record(
        index=index,
        step=index + 1,
        lead=members[0],
        members=found,
        reduced_at=Ballot(0, members[0]),
        stages=(StageCommit(bytes(32), 1.0),),
    )


def checkpoint_of(record: Record) -> Any:
    """Return what is read of a checkpoint of stage 0."""
    note = msgpack.packb(encode(record))
    order = record.epoch, record.step
    manifest = SimpleNamespace(part="stage/0", note_bytes=note, order=order, sha256="00" * 32)
    return SimpleNamespace(manifest=manifest)
