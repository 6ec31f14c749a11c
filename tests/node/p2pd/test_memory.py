"""A transport that exceeds its memory limit is restarted."""

import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.p2pd import memory, process
from murmura.node.machine.p2pd.host import P2pdHost
from testkit.patience import PATIENCE_S
from tests.node.p2pd.hosts import open_host, options_in

# A real p2pd answers the requests. The stand-in stops it before growing, so that no orphan remains.
STAND_IN = """#!{python}
import os, subprocess, sys, time
child = subprocess.Popen([{p2pd!r}, *sys.argv[1:]])
while os.path.exists(sys.argv[0]):
    time.sleep(0.01)
child.kill()
child.wait()
held = [b"x" * (1 << 20) for _ in range(160)]
time.sleep(600)
"""


@pytest.mark.process
def test_a_transport_that_grows_is_replaced_by_one_that_works(tmp_path, monkeypatch, caplog):
    real = process.find_p2pd()
    stand_in = tmp_path / "p2pd"
    stand_in.write_text(STAND_IN.format(python=sys.executable, p2pd=str(real)))
    stand_in.chmod(0o700)
    monkeypatch.setattr("murmura.node.machine.p2pd.host.MISSES_MAX", 10**6)
    programs = iter([stand_in])
    monkeypatch.setattr(process, "find_p2pd", lambda: next(programs, real))

    async def main(folder):
        options = replace(options_in(folder / "a"), memory_max_bytes=128 << 20)
        peer = Identity.load_or_create(options.identity_path).peer_id
        restarted = trio.Event()

        async def on_restart():
            restarted.set()

        with trio.fail_after(PATIENCE_S):
            async with P2pdHost.open(options, peer) as host, open_host(folder / "b") as other:
                host.on_restart(on_restart)
                address = host.addresses()[0]
                stand_in.unlink()
                await restarted.wait()
                await other.connect(address)
                assert await other.ping(peer, PATIENCE_S)
                assert (host.memory_restarts, other.restarts) == (1, 0)
                assert 0 < host.memory_bytes < options.memory_max_bytes

    with tempfile.TemporaryDirectory(prefix="mu") as folder:  # a socket's path must be short
        trio.run(main, Path(folder))
    assert "limit_mb=128" in caplog.text


@pytest.mark.parametrize(
    ("container_bytes", "settings", "limit_mb"),
    [
        (None, {}, 1024),
        (2 << 30, {}, 512),
        (512 << 20, {}, 256),
        (None, {"memory_max_mb": 2000}, 500),
        (None, {"transport_memory_max_mb": 4000}, 4000),
    ],
)
def test_the_default_follows_the_memory_of_the_node(
    monkeypatch, container_bytes, settings, limit_mb
):
    monkeypatch.setattr(memory, "total_memory_bytes", lambda: 64 << 30)
    monkeypatch.setattr(memory, "memory_limit_bytes", lambda: container_bytes)
    assert memory.transport_limit_bytes(NodeConfig(**settings)) == limit_mb << 20
