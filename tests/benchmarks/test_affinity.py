"""The workers of a simulation pool share no core, and a smaller pool is left to the scheduler."""

import multiprocessing
import sys

import pytest

from benchmarks.affinity import allowed_cores, simulation_pool
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux pins to cores")


def cores_once_all_work(barrier):
    barrier.wait(PATIENCE_S)
    return allowed_cores()


def cores_of_workers(workers):
    with multiprocessing.Manager() as manager, simulation_pool(workers) as pool:
        return sorted(pool.map(cores_once_all_work, [manager.Barrier(workers)] * workers))


def test_each_worker_has_a_core_of_its_own():
    cores = allowed_cores()
    assert cores_of_workers(len(cores)) == [[core] for core in cores]


def test_a_single_worker_may_use_any_core():
    assert cores_of_workers(1) == [allowed_cores()]
