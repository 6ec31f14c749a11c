"""Amends the run of real daemons."""

import time
from contextlib import suppress

import torch
from safetensors.torch import load_file

from murmura.node.errors import NodeError
from testkit.patience import PATIENCE_S

FLAGS = ("--threads", "1", "--nice", "0", "--checkpoint-every-steps", "8")


def until(node, condition):
    """Unlike `wait_until`, this lasts through the node's restarts."""
    deadline_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline_s and node.process.poll() is None:
        with suppress(NodeError, KeyError):
            if condition(status := node.ask("status")):
                return status
        time.sleep(0.2)
    raise AssertionError(node.tail(40))


def finished(nodes, amendments):
    def is_done(status):
        services = status["services"]
        return (
            len(services["amendments"]["applied"]) == amendments
            and services[status["run"]["mode"]]["finished"]
        )

    statuses = [until(node, is_done) for node in nodes]
    assert not any(status["network"]["faults"] for status in statuses)
    return {status["services"][status["run"]["mode"]]["step"] for status in statuses}


def amend(node, *options):
    done = node.command("amend", *options)
    assert done.returncode == 0, done.stderr
    return done.stdout


def weights(node, *options):
    path = node.paths.state_dir / f"{time.monotonic_ns()}.safetensors"
    done = node.command(*options or ["export"], str(path))
    assert done.returncode == 0, done.stderr
    tensors = load_file(path)
    # Gossip moves a moe run's other parameters at any learning rate.
    names = [name for name in tensors if ".experts." in name] or tensors
    return torch.cat([tensors[name].flatten() for name in sorted(names)])
