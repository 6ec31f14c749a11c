"""Only the owner's permit holds a run."""

from types import SimpleNamespace

import pytest
import trio

from murmura.node.daemon.amendments.holding import Holding
from murmura.protocols.owner.amendments.hold import Hold, permit_statement
from murmura.protocols.schema import encode
from murmura.swarm.runtime.calls import Refusal
from testkit.protocols.chains import EMPTY, OWNER, STRANGER, amended


def holds_after_call(*, key=OWNER, sender=OWNER, chain=EMPTY):
    holds = []
    training = SimpleNamespace(recutter=lambda: SimpleNamespace(hold=holds.append))
    holding = Holding(SimpleNamespace(training=training), None, lambda: chain, None)
    hold = Hold(key.sign(permit_statement(EMPTY, OWNER.peer_id)), 30.0)
    trio.run(holding.answer, SimpleNamespace(peer=sender.peer_id, message=encode(hold)))
    return holds


def test_the_permitted_node_holds_the_run():
    assert holds_after_call() == [30.0]


@pytest.mark.parametrize(
    "change", [{"key": STRANGER}, {"sender": STRANGER}, {"chain": amended(EMPTY)}]
)
def test_a_permit_is_bound_to_the_key_the_node_and_the_chain(change):
    with pytest.raises(Refusal):
        holds_after_call(**change)
