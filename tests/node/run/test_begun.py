"""What nodes know about the start of their run."""

import itertools
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from murmura.node.stored.run.begun import StartMarker
from murmura.protocols.ids import RunID
from murmura.swarm.mode import Progress
from testkit.fakes.directory import MemoryDht
from testkit.fakes.signer import SeededSigner


def phase(*, origin=0, first_step=0, amendment=None):
    return SimpleNamespace(
        run_id=RunID(bytes(32)),
        origin=SimpleNamespace(number=origin),
        first_step=first_step,
        amendment=amendment,
    )


RUN, REWOUND = phase(), phase(origin=1, amendment=object())
TRAINING, HELPING, IDLE = Progress(in_run=True, step=50), Progress(step=50), Progress()


@pytest.fixture
def meet(tmp_path):
    """Run nodes for a while on a new DHT, and return the names of those that would have to wait."""

    async def main(run, nodes, options):
        dht, seeds, found = MemoryDht(), itertools.count(), {}
        async with trio.open_nursery() as nursery:
            for name, progress in nodes.items():
                (tmp_path / name).mkdir(exist_ok=True)
                directory = dht.directory(SeededSigner(next(seeds)))
                found[name] = StartMarker(run, tmp_path / name, directory, **options)
                nursery.start_soon(found[name].run, lambda progress=progress: progress)
            await trio.sleep(30)
            nursery.cancel_scope.cancel()
        return {name for name, begun in found.items() if begun.without_us()}

    return lambda nodes, run=RUN, **options: trio.run(
        main, run, nodes, options, clock=trio.testing.MockClock(autojump_threshold=0)
    )


def test_nobody_waits_before_the_first_step(meet):
    assert not meet({"founder": Progress(in_run=True, step=0), "new": IDLE})


def test_a_node_that_never_trained_tells_newcomers_after_its_restart(meet):
    assert meet({"founder": TRAINING, "entry": IDLE}) == {"entry"}
    assert meet({"entry": IDLE, "new": IDLE}) == {"entry", "new"}


def test_a_first_member_without_a_checkpoint_may_start_again(meet):
    meet({"founder": TRAINING, "entry": IDLE})
    assert meet({"founder": IDLE, "entry": IDLE}) == {"entry"}


def test_an_amendment_without_weights_is_no_reason_to_start_again(meet):
    meet({"founder": TRAINING, "entry": IDLE})
    assert "new" in meet({"entry": IDLE, "new": IDLE}, phase(amendment=object()))


def test_the_operator_may_start_again(meet):
    assert not meet({"founder": TRAINING, "new": IDLE}, may_restart=True)


def test_the_steps_before_a_rewind_do_not_block_its_start(meet):
    assert "new" in meet({"entry": HELPING, "new": IDLE})
    assert not meet({"entry": HELPING, "new": IDLE}, REWOUND)
