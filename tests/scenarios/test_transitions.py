"""Each role of a pipeline is stopped or killed at each transition, and returns. Nobody intervenes."""

import json
from dataclasses import replace
from unittest import mock

import pytest
import trio

from murmura.protocols.pipeline.audits.core import Audits
from murmura.protocols.pipeline.consensus.leader import Leader
from murmura.protocols.pipeline.recovery.restart import Restart
from murmura.swarm.pipeline.audits.examining import Examiner
from murmura.swarm.pipeline.recovery.rollback import Rollback
from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

STEPS = 4
KIND = replace(KINDS["pipeline"], base={"num_hidden_layers": 3}).with_keys(
    {"training.steps": STEPS, "training.evaluate_every": 0}
)
ROLES = {"leader": "a", "follower": "b", "replacement": "d"}
"""Every member also hosts one stage and audits another."""
TRANSITIONS = {
    "start: admission": (Leader, "_propose", lambda _, record: len(record.members) == 3),
    "start: first step": (Leader, "_propose", lambda _, record: record.step == 1),
    "proposal: sent": (Leader, "_propose", lambda _, record: record.step == 3),
    "proposal: decided": (Leader, "audience", lambda _, record: record.step == 3),
    "audit: assigned": (Examiner, "examine", lambda *_: True),
    "audit: verdict": (Audits, "_examined", lambda *_: True),
    "rollback: ordered": (Rollback, "order", lambda *_: True),
    "rollback: decided": (Restart, "_announce", lambda *_: True),
    "end: last step": (Leader, "audience", lambda _, record: record.step == STEPS),
    "end: last audit": (Examiner, "examine", lambda _, job, __: job.subject.step == STEPS - 1),
    "end: settled": (Audits, "_tell", lambda core, _: core.is_settled),
}
"""The method whose call marks it, and a condition on the arguments."""
CASES = [
    (transition, role)
    for transition in TRANSITIONS
    for role in ROLES
    if role != "replacement" or transition.startswith("rollback")
]


def watch(owner, name, condition):
    reached = trio.Event()
    original = getattr(owner, name)

    def watched(*arguments):
        if condition(*arguments):
            reached.set()
        return original(*arguments)

    mock.patch.object(owner, name, watched).start()
    return reached


async def result(world, nodes):
    await world.until(lambda: all(node.progress.finished for node in nodes), 400)
    found = set()
    for node in nodes:
        facts = json.loads(await node.output(f"export {node.files}/final --json"))
        found.add((model_hash(node.files / "final"), str(facts["unchecked_steps"])))
    assert not world.errors
    return found


@pytest.fixture(scope="module")
def undisturbed():
    async def scenario(world):
        return await result(world, await Run(world, KIND).start(a="", b="", c=""))

    return play(scenario)


@pytest.mark.parametrize("signal", ["stop", "kill"])
@pytest.mark.parametrize(("transition", "role"), CASES)
def test_the_run_ends_with_the_same_audited_model(transition, role, signal, undisturbed):
    async def scenario(world):
        reached = watch(*TRANSITIONS[transition])
        run = Run(world, KIND)
        nodes = await run.start(a="", b="", c="")
        if transition.startswith("rollback"):
            await world.until(lambda: nodes[0].step == 2)
            await nodes.pop().kill()
            nodes.append(world.node("d"))
            await run.join(nodes[-1], nodes[0])
        with trio.fail_after(300):
            await reached.wait()
        node = world.node(ROLES[role])
        await getattr(node, signal)()
        node.start()
        return await result(world, nodes)

    assert play(scenario) == undisturbed
