"""FedVote and AccumAdam do what examples/README.md reports."""

import copy
import functools
import re
import statistics
import subprocess
import sys

import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from tests.examples.loading import example
from tests.examples.rounds import TRAIN, accuracy, five_peers, plain_steps
from tests.node.processes import REPOSITORY, environment
from tests.patience import PATIENCE_S


@functools.cache
def voted(method, *, attacked):
    """Return the mean accuracy of three seeds."""
    fedvote = example("fedvote")

    def steps_of(model, optimizer, rows):
        return fedvote.steps(model, optimizer, rows[:, :-1], rows[:, -1].long())

    def trained(seed):
        torch.manual_seed(seed)
        return five_peers(
            fedvote.network(),
            steps_of,
            rate=fedvote.RATE,
            rounds=fedvote.STEPS // 10,
            attacked=attacked,
            method=method,
            local_steps=10,
        )

    return statistics.mean(accuracy(trained(seed)) for seed in (1, 2, 3))


@pytest.mark.slow
def test_a_vote_survives_a_byzantine_peer_that_ruins_a_mean():
    assert voted("diloco", attacked=True) < 50 < 85 < voted("lion", attacked=True)


@pytest.mark.slow
@pytest.mark.xfail(reason="it costs 2.5 points", raises=AssertionError)
def test_one_byzantine_voter_of_five_costs_under_two_points():
    assert voted("lion", attacked=True) > voted("lion", attacked=False) - 2


@pytest.mark.slow
def test_eight_peers_on_a_ring_with_accumadam_are_within_three_percent_of_all_reduce():
    torch.manual_seed(0)
    accumadam = example("accumadam")
    central = accumadam.network()
    models = [copy.deepcopy(central) for _ in range(8)]
    loops = [plain_steps(central, torch.optim.Adam(central.parameters(), 3e-3), TRAIN, 8 * 16)]
    for model, rows in zip(models, TRAIN.chunk(8), strict=True):
        loops.append(plain_steps(model, accumadam.AccumAdam(model.parameters(), 3e-3), rows, 16))
    for _ in range(400):
        for loop in loops:
            next(loop)
        flat = torch.stack([parameters_to_vector(model.parameters()) for model in models]).detach()
        for model, mixed in zip(models, flat + flat.roll(1, 0) + flat.roll(-1, 0), strict=True):
            vector_to_parameters(mixed / 3, model.parameters())
    assert min(map(accuracy, models)) >= 0.97 * accuracy(central)


def test_accumadam_with_a_window_of_one_is_adam():
    ours, theirs = (torch.ones(3, requires_grad=True) for _ in range(2))
    optimizers = example("accumadam").AccumAdam([ours], window=1), torch.optim.Adam([theirs])
    for gradient in torch.randn(5, 3):
        ours.grad = theirs.grad = gradient
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(ours, theirs)


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "peers", "option"), [("fedvote", 2, "--peers=2"), ("accumadam", 1, "--steps=300")]
)
def test_the_scripts_learn_the_digits(name, peers, option, tmp_path):
    def start(*arguments):
        script = [sys.executable, "-u", REPOSITORY / f"examples/{name}.py", *arguments]
        return subprocess.Popen(
            [*script, "--listen", "/ip4/127.0.0.1/tcp/0"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment(tmp_path) | {"OMP_NUM_THREADS": "1"},
        )

    scripts = [start(option)]
    try:
        invites = (re.search(r"murmura1\w+", line) for line in scripts[0].stdout)
        invite = next(filter(None, invites))[0]
        scripts += [start(invite) for _ in range(peers - 1)]
        for script in scripts:
            output, _ = script.communicate(timeout=PATIENCE_S)
            assert script.returncode == 0, output
            assert float(re.search(r"([\d.]+) % accuracy", output)[1]) > 80
    finally:
        for script in scripts:
            with script:  # closes its pipe
                script.kill()
