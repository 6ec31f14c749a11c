"""FedVote and AccumAdam do what examples/README.md reports, and the scripts run as processes."""

import contextlib
import copy
import functools
import re
import statistics
import subprocess
import sys

import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from testkit.node.processes import REPOSITORY, environment
from testkit.patience import PATIENCE_S
from tests.examples.loading import example
from tests.examples.rounds import TRAIN, accuracy, five_peers, plain_steps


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


@pytest.fixture
def start(tmp_path):
    """Return a function that starts an example, which is killed after the test."""

    def start(name, *arguments):
        command = [sys.executable, "-u", REPOSITORY / f"examples/{name}.py", *arguments]
        script = subprocess.Popen(
            [*command, "--listen", "/ip4/127.0.0.1/tcp/0"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment(tmp_path) | {"OMP_NUM_THREADS": "1"},
        )
        stack.enter_context(script)  # closes its pipe
        stack.callback(script.kill)
        return script

    with contextlib.ExitStack() as stack:
        yield start


def invite_of(script):
    return next(filter(None, (re.search(r"murmura1\w+", line) for line in script.stdout)))[0]


def output_of(script):
    output, _ = script.communicate(timeout=PATIENCE_S)
    assert script.returncode == 0, output
    return output


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "peers", "option"), [("fedvote", 2, "--peers=2"), ("accumadam", 1, "--steps=300")]
)
def test_the_scripts_learn_the_digits(name, peers, option, start):
    first = start(name, option)
    invite = invite_of(first)
    for script in [first, *(start(name, invite) for _ in range(peers - 1))]:
        assert float(re.search(r"([\d.]+) % accuracy", output_of(script))[1]) > 80


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "parts", "figure", "low", "high"),
    [
        ("masha", "1", "relative error", 0, 0.001),
        ("fedpca", "12", "AUC", 0.85, 1),
        ("feddisco", "123", "accuracy", 0.8, 1),
        ("towers", "01", "AUC", 0.95, 1),
        ("gradient_coding", "0123", "accuracy", 0.8, 1),
    ],
)
def test_the_parts_solve_their_problem_together(name, parts, figure, low, high, start):
    first = start(name)
    invite = invite_of(first)
    for part in parts:
        start(name, invite, "--part", part)
    output = output_of(first)
    assert low <= float(re.search(rf"{figure}: (\S+)", output)[1]) <= high, output


@pytest.mark.process
def test_all_peers_of_the_eigenvalue_script_are_within_one_percent(start):
    first = start("eigenvalue")
    invite = invite_of(first)
    for script in [first, *(start("eigenvalue", invite, "--part", part) for part in "12")]:
        output = output_of(script)
        assert float(re.search(r"relative error: (\S+)", output)[1]) < 0.01, output
