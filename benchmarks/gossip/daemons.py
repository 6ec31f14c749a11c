"""Checks that the demo's eight real daemons learn like twenty seeds of the simulation."""

from __future__ import annotations

import dataclasses
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import torch

from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.runner import train
from murmura.node.commands.demo.scenarios.gossip.plan import PEERS
from murmura.node.commands.demo.scenarios.gossip.scenario import LOOKS, GossipDemo
from murmura.node.commands.demo.scenarios.gossip.simulated import Course, Events, SimulatedSwarm
from murmura.node.commands.demo.screen import open_screen
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.gossip.settings import GossipSpec
from murmura.swarm.training.learner.task import open_task

SEEDS: Final = 20
DEVIATIONS: Final = 3.0


def figures(workers: int) -> dict[str, Any]:
    """Run the daemons, then the simulations, and compare them at `LOOKS` points."""
    # A short path: a unix socket's has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:
        folder = Path(name)
        screen = open_screen(began_s=time.monotonic())
        try:
            demo = GossipDemo(Options(mode="gossip"), folder, screen)
            train(next(demo.swarms()), folder, screen)
        finally:
            screen.close()
        events = Events(kill_at=demo.kill.finding, join_at=demo.join.finding)
        jobs = [(demo.run_file, events, seed) for seed in range(1, SEEDS + 1)]
        with ProcessPoolExecutor(workers) as pool:
            courses = list(pool.map(_simulate, jobs))
    return _compared(demo, courses)


def _simulate(job: tuple[Path, Events, int]) -> Course:
    run_file, events, seed = job
    torch.set_num_threads(1)
    run = read_run_file(run_file)
    spec = dataclasses.replace(run.settings(GossipSpec), neighbours_to_start=0)
    swarm = SimulatedSwarm(run, open_task(run), spec, peers=PEERS, seed=seed)
    print(f"simulated: seed {seed}", file=sys.stderr)
    return swarm.play(events)


def _compared(demo: GossipDemo, courses: list[Course]) -> dict[str, Any]:
    points = []
    for batches, accuracy in demo.course:
        found = [course.at(batches) for course in courses]
        mean = statistics.fmean(found)
        deviation = statistics.stdev(found)
        points.append(
            {
                "batches": round(batches, 1),
                "daemons": round(accuracy, 2),
                "simulated_mean": round(mean, 2),
                "simulated_deviation": round(deviation, 2),
                "within": abs(accuracy - mean) <= DEVIATIONS * deviation,
            }
        )
    within = len(points) == LOOKS and all(point["within"] for point in points)
    broken = [] if within else ["daemons_within_spread: the daemons learn unlike the simulation"]
    return {
        "daemons_within_spread": within,
        "killed_at": demo.kill.finding,
        "joined_at": demo.join.finding,
        "points": points,
        "simulated_seeds": len(courses),
        "bounds_broken": broken,
    }
