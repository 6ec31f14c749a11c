"""The adapted outer methods do what examples/README.md reports, among real peers in virtual time."""

from dataclasses import replace

import pytest

from murmura.protocols.run.optimizer import SgdSpec
from testkit.attacks.defended import EARLIER, assert_one_model, attacked
from testkit.attacks.malicious import Attack, noise
from testkit.swarm.example_methods import load_example

pytestmark = pytest.mark.trio
for name in ("feddip", "fish", "flag", "savic"):
    load_example(f"{name}_method")

TABLE = replace(EARLIER.table, codec="float32", outer_rate=1.0, outer_momentum=0.0)
RUN = replace(EARLIER, seed=1, table=TABLE, model=replace(EARLIER.model, width=256))
NOISE = Attack(update=noise(300), rounds=range(1 << 30))


def trained(method, run=RUN, *, peers=2, noisy=0, steps=100):
    """Return a node at the end of a run without defences, and its validation result."""
    run = replace(
        run, table=replace(run.table, method=method), training=replace(run.training, steps=steps)
    )
    nodes, _, _ = attacked(run, NOISE, peers - noisy, noisy, defended=False)
    assert_one_model(nodes, float("inf"))
    return nodes[0], nodes[0].learner.evaluate_on(nodes[0].replica.outer.parameters)


@pytest.mark.slow
def test_with_flag_two_noisy_peers_of_eight_cost_under_three_percent():
    clean = trained("diloco", peers=8)[1].accuracy
    assert trained("flag", peers=8, noisy=2)[1].accuracy > 0.97 * clean
    assert trained("diloco", peers=8, noisy=2)[1].accuracy < 0.9 * clean


@pytest.mark.slow
def test_feddip_loses_under_two_points_at_ninety_percent_zeros():
    node, sparse = trained("feddip", steps=300)
    assert (node.replica.outer.parameters == 0).float().mean() > 0.899
    assert sparse.accuracy > trained("diloco", steps=300)[1].accuracy - 2


@pytest.mark.slow
def test_a_fish_mask_of_one_percent_keeps_most_of_the_gain():
    run = replace(RUN, model=replace(RUN.model, layers=3))
    node, masked = trained(
        "fish", replace(run, optimizer=replace(run.optimizer, lr=0.1)), steps=300
    )
    full = trained("diloco", run, steps=300)[1]
    node.learner.replace_parameters(None)
    assert (node.replica.outer.parameters != node.learner.flat).float().mean() <= 0.01
    initial = node.learner.evaluate().loss
    assert initial - masked.loss >= 0.8 * (initial - full.loss)


def sgd_loss(method, rate):
    run = replace(RUN, optimizer=SgdSpec(kind="sgd", lr=rate, momentum=0.0))
    return trained(method, run, steps=40)[1].loss


def test_savic_learns_with_the_gradients_that_it_adjusts():
    """Without the hook, it is local SGD."""
    scaled = sgd_loss("savic", 0.1)
    assert scaled < 0.8
    assert scaled != pytest.approx(sgd_loss("diloco", 0.1), rel=0.01)


@pytest.mark.slow
@pytest.mark.xfail(reason="SAVIC gains nothing on the digits", raises=AssertionError)
def test_savic_beats_local_sgd_when_each_has_its_best_rate():
    savic, plain = (min(sgd_loss(m, rate) for rate in (0.3, 1.0)) for m in ("savic", "diloco"))
    assert savic < plain
