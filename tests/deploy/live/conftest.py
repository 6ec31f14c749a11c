"""Only `make test-deploy` collects these tests. It prepares their tools and isolates them."""

import os
import socket

import pytest

if "DEPLOY_CACHE" not in os.environ:
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session", autouse=True)
def _isolated():
    names = [name for _, name in socket.if_nameindex()]
    with open("/proc/net/route") as routes:
        default_routes = [line for line in routes if line.split()[1] == "00000000"]
    assert not default_routes, f"use `make test-deploy`: this network leads outside, by {names}"
