"""Large states move through files, not through memory, and get the time that they need."""

import dataclasses
import errno
import math
import os
import threading
from contextlib import asynccontextmanager, suppress

import pytest
import torch
import trio
import trio.testing

from murmura.protocols.learning.validation import Validation
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import Caller, Rates, Service
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state import checkpoint_tensors, transfer
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import BestPart
from murmura.swarm.runtime.state.cadence import LOSS_MAX_S, Cadence, OwnCadence
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint, write_checkpoint
from murmura.swarm.runtime.state.part import Part, PartFacts
from murmura.swarm.runtime.state.snapshot import Snapshot, expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError, Snapshots
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.node.run.checkpointing import COMPUTE, RUN, with_checkpoints
from tests.swarm.resident import grows_less_than, treat_as_large

DONOR, JOINER = SeededSigner(1).peer_id, SeededSigner(2).peer_id
MIXED = {
    "a": torch.arange(1001).to(torch.uint8),
    "b": torch.arange(3000.0).view(30, 100).T,
    "c": torch.empty(0, 3),
    "step": torch.tensor(3),
}


@pytest.fixture
def large():
    return torch.arange(spool.LARGE_BYTES // 4, dtype=torch.float32)


def live(tensors):
    return Part("p", 3, snapshot=None, load=None, live=lambda: (3, tensors))


def write(folder, tensors):
    return write_checkpoint(folder, RUN, "p", 3, tensors, PartFacts(), now_unix_s=0.0)


def full_disk(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@asynccontextmanager
async def serving(answer, **options):
    async with MemoryNetwork.open() as network:
        await Service(
            network.join(DONOR), STATE_SERVICE, answer=answer, accept=lambda *_: None, **options
        ).start()
        yield Caller(network.join(JOINER), hello=Hello())


def test_formats_do_not_depend_on_the_size(tmp_path, monkeypatch):
    small = Snapshot.of(MIXED, part="p", version=3), write(tmp_path, MIXED)
    treat_as_large(monkeypatch)
    snapshot = Snapshot.of(MIXED, part="p", version=3, folder=tmp_path)
    assert (snapshot.manifest, write(tmp_path, MIXED)) == (small[0].manifest, small[1])
    assert snapshot.read(0) == small[0].chunk(0)
    torch.testing.assert_close(load_checkpoint(small[1], None), MIXED, rtol=0, atol=0)


def test_a_mapped_checkpoint_is_validated(tmp_path, monkeypatch):
    treat_as_large(monkeypatch)
    bad = write(tmp_path, {"w": torch.tensor([0.0] * 999 + [math.nan])})
    with pytest.raises(CheckpointRefusedError, match="not finite"):
        load_checkpoint(bad, None)
    listed = (dataclasses.replace(bad.manifest.tensors[0], dtype="int32"),)
    mislabeled = dataclasses.replace(
        bad, manifest=dataclasses.replace(bad.manifest, tensors=listed)
    )
    with pytest.raises(CheckpointRefusedError, match="does not have the tensors"):
        load_checkpoint(mislabeled, None)


def test_checkpoints_stream_from_and_into_live_tensors(tmp_path, large):
    expected = large.clone()

    async def body(checkpoints, _):
        with grows_less_than(large.nbytes / 2):
            assert await checkpoints.save(live({"w": large}), COMPUTE)
            large.zero_()
            (found,) = await checkpoints.scan()
            spool.copy_into(large, (await checkpoints.load(found, None))["w"])

    with_checkpoints(tmp_path, body)
    assert torch.equal(large, expected)


def test_failed_and_abandoned_drafts_leave_no_files(tmp_path, monkeypatch):
    treat_as_large(monkeypatch)
    checkpoint_tensors.Draft(tmp_path / "checkpoints", RUN, "p", 2, MIXED)
    monkeypatch.setattr(checkpoint_tensors, "write_all", full_disk)

    async def body(checkpoints, _):
        assert not await checkpoints.save(live(MIXED), COMPUTE)
        assert "No space left" in checkpoints.problem

    with_checkpoints(tmp_path, body)
    assert not list((tmp_path / "checkpoints/p").iterdir())


def test_a_full_disk_keeps_the_copy_in_memory(tmp_path, monkeypatch, caplog):
    treat_as_large(monkeypatch)
    monkeypatch.setattr(os, "posix_fallocate", full_disk)
    assert torch.equal(spool.clone(torch.arange(999.0), tmp_path), torch.arange(999.0))
    assert "stays in memory" in caplog.text


def test_the_best_model_is_not_resident(tmp_path, large):
    store, part = BestStore(tmp_path, RUN), BestPart("model", Validation(3, 1.0))

    def views(vector):
        return {str(index): row for index, row in enumerate(vector.view(32, -1))}

    with grows_less_than(large.nbytes / 2):
        store.retain_vector(part, large, views)
        for _ in ("pending", "stored"):
            best = store.load(part)
            assert all(torch.equal(best[name], row) for name, row in views(large).items())
            store.flush(0.0)


def test_neither_donor_nor_joiner_keeps_a_download_resident(tmp_path, large):
    async def main():
        tensors = {"w": large}
        # No compute thread: it may be in a step that takes minutes.
        snapshots = Snapshots(
            lambda _: live(tensors), None, COMPUTE, folder=tmp_path, state_lock=trio.Lock()
        )
        async with serving(snapshots.answer) as caller:
            fetch = Fetch(
                caller, COMPUTE, expected_specs(tensors), part="p", version=3, folder=tmp_path
            )
            return await fetch.run([DONOR])

    with grows_less_than(large.nbytes / 2):
        state = trio.run(main)
    assert torch.equal(state.tensors["w"], large)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("copy_s", "silent_at_s", "outcome"),
    [(900, math.inf, (True, 900)), (900, 95, (False, 110)), (math.inf, math.inf, (False, 1010))],
)
def test_a_responsive_donor_gets_time_for_its_manifest(monkeypatch, copy_s, silent_at_s, outcome):
    monkeypatch.setattr(
        transfer, "PREPARE_BYTES_PER_S", sum(t.nbytes for t in MIXED.values()) / 1000
    )

    class Slow:
        async def run_own(self, work):
            await trio.sleep(copy_s)
            return work()

    snapshots = Snapshots(lambda _: live(MIXED), Slow(), COMPUTE)

    async def answer(incoming):
        if trio.current_time() > silent_at_s:
            await trio.sleep_forever()
        return await snapshots.answer(incoming)

    async def main():
        async with serving(answer) as caller:
            try:
                await Fetch(caller, COMPUTE, expected_specs(MIXED), part="p", version=3).run(
                    [DONOR]
                )
            except FetchError:
                return False, round(trio.current_time())
            return True, round(trio.current_time())

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == outcome


@pytest.mark.parametrize("step_s", [1, 7, 1200])
def test_the_largest_checkpoints_are_an_hour_apart_or_two_if_nodes_must_agree(step_s):
    shared, own = Cadence(every_s=60), OwnCadence(every_s=60)
    shared.size_bytes = own.size_bytes = 100 << 30
    first_s = next(v * step_s for v in range(10**5) if shared.is_due(v * step_s, v))
    assert LOSS_MAX_S <= first_s < 2 * LOSS_MAX_S
    own.wrote(0, 1)
    assert (own.is_due(LOSS_MAX_S - 1, 2), own.is_due(LOSS_MAX_S, 2)) == (False, True)


@pytest.mark.parametrize(("spare_bytes", "on_compute_thread"), [(0, True), (1 << 30, False)])
def test_with_spare_memory_a_large_part_is_written_while_training_continues(
    tmp_path, monkeypatch, spare_bytes, on_compute_thread
):
    treat_as_large(monkeypatch)
    tensors, threads = {name: tensor.clone() for name, tensor in MIXED.items()}, set()

    def write_all(file, data, write_all=checkpoint_tensors.write_all):
        threads.add(threading.current_thread())
        write_all(file, data)

    monkeypatch.setattr(checkpoint_tensors, "write_all", write_all)
    monkeypatch.setattr(COMPUTE, "spare_bytes", spare_bytes)

    async def body(checkpoints, _):
        while not checkpoints._offered.statistics().tasks_waiting_receive:  # noqa: ASYNC110
            await trio.sleep(0.005)
        await checkpoints.offer(live(tensors), COMPUTE)
        tensors["b"].zero_()  # the next step
        while not (found := await checkpoints.scan()):  # noqa: ASYNC110
            await trio.sleep(0.005)
        torch.testing.assert_close(await checkpoints.load(found[0], None), MIXED, rtol=0, atol=0)

    with_checkpoints(tmp_path, body)
    assert (threading.current_thread() in threads) == on_compute_thread


@pytest.mark.parametrize(
    ("bytes_per_s", "arrives"), [(25_000, True), (12_000, True), (1000, False)]
)
def test_a_state_arrives_over_a_slow_uplink_but_not_at_a_trickle(bytes_per_s, arrives):
    tensors = {"w": torch.arange(800_000.0)}
    snapshots = Snapshots(lambda _: live(tensors), COMPUTE, COMPUTE)

    async def main():
        async with serving(snapshots.answer, rates=Rates(upload_bytes_per_s=bytes_per_s)) as caller:
            fetch = Fetch(caller, COMPUTE, expected_specs(tensors), part="p", version=3)
            with suppress(FetchError):
                return torch.equal((await fetch.run([DONOR])).tensors["w"], tensors["w"])
            return False

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == arrives


def test_a_large_snapshot_is_gone_before_its_successor_is_copied(tmp_path, monkeypatch):
    treat_as_large(monkeypatch)
    version, had_first = 1, []

    def state():
        had_first.append(snapshots.find("p", 1) is not None)
        return version, MIXED

    snapshots = Snapshots(
        lambda name: Part(name, version, state, lambda _: None), COMPUTE, COMPUTE, folder=tmp_path
    )

    async def main():
        nonlocal version
        assert await snapshots.take("p") is await snapshots.take("p")
        version = 2
        await snapshots.take("p")

    trio.run(main)
    assert had_first == [False, False]
    assert snapshots.find("p", 2)
