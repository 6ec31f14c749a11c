"""The daemon's frame on the in-memory network: the order of starting and leaving, with a training of the test's own."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from murmura.node.daemon.assembly.daemon import serve
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import BusyError, ControlError, NodeError
from murmura.node.machine.control.client import ControlClient
from murmura.node.machine.control.server import listen
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.page_link import page_link, stored_link
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.network import Network
from murmura.node.services import Service
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.swarm.mode import Progress
from testkit.node.nodes import RUN_TOML, make_startup
from testkit.patience import PATIENCE_S
from tests.node.assembly.stand_ins import Recorder, memory_network
from tests.node.http.client import get

pytestmark = pytest.mark.trio


class Training:
    """A service that holds work until it is drained."""

    name = "pipeline"

    def __init__(self, node: Participation) -> None:
        self.node = node
        self.up = trio.Event()
        self.drained = False
        self.network_was_there = False
        self.can_drain = trio.Event()

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        self.node.machine.lifecycle.needs_state(self.name, "fetching stage 1")
        self.up.set()
        task_status.started()
        await trio.sleep_forever()

    async def drain(self, deadline_s: float) -> None:
        await self.can_drain.wait()
        self.network_was_there = await self.node.machine.directory.announce("still/here", b"x", 60)
        self.drained = True

    def status(self) -> dict[str, Any]:
        return {"stage": 1, "step": 41}

    task_seconds = 0.0
    stalled_s = 0.0

    def activities(self) -> list[Any]:
        return [SimpleNamespace(stalled_seconds=lambda: self.stalled_s, progress=None)]

    def progress(self) -> Progress:
        return Progress(in_run=True, role="stage 1", step=41)

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        return {"bytes": 0, "step": 41}


class Scene:
    """One daemon in this process, and what the test does to it."""

    def __init__(self, folder: Path, **flags: Any) -> None:
        run_file = folder / "run.toml"
        run_file.write_text(RUN_TOML)
        self.startup = make_startup(folder / "node", run=str(run_file), **flags)
        self.supervisor = Recorder()
        self.training: Training | None = None
        self.left = False

    def build(self, node: Participation) -> Iterable[Service]:
        self.training = Training(node)
        return [self.training]

    def play(self, script: Callable[[Scene, trio.Nursery], Awaitable[None]]) -> None:
        async def daemon() -> None:
            await serve(
                self.startup,
                connect=memory_network,
                build_services=self.build,
                supervisor=self.supervisor,
            )
            self.left = True

        async def main() -> None:
            with trio.fail_after(PATIENCE_S):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(daemon)
                    await self.supervisor.is_ready.wait()
                    await script(self, nursery)

        trio.run(main)

    async def ask(self, method: str, **params: Any) -> Any:
        def call() -> Any:
            with ControlClient(self.startup.effective.paths.socket) as client:
                return client.call(method, **params)

        return await trio.to_thread.run_sync(call)

    async def trained(self) -> Training:
        while self.training is None:
            await trio.lowlevel.checkpoint()
        await self.training.up.wait()
        return self.training


def test_a_drain_ends_work_first_and_the_network_last(tmp_path: Path) -> None:
    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        assert (await scene.ask("status"))["life"]["state"] == "syncing"
        await scene.ask("drain", deadline_s=7)
        assert training.node.machine.lifecycle.snapshot.state is LifecycleState.DRAINING
        assert training.node.machine.refuses_work() == "this node is leaving"
        # The control socket answers while draining, since a drain may take long.
        assert (await scene.ask("status"))["life"]["state"] == "draining"
        training.can_drain.set()

    scene = Scene(tmp_path)
    scene.play(script)
    assert scene.left
    assert scene.supervisor.stopped_within_s == 7
    assert scene.training is not None
    assert scene.training.drained
    assert scene.training.network_was_there


def test_leaving_at_once_waits_for_no_drain(tmp_path: Path) -> None:
    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        await scene.ask("drain", deadline_s=3600)
        training.node.machine.lifecycle.leave("asked by the test")

    scene = Scene(tmp_path)
    scene.play(script)
    assert scene.left
    assert scene.training is not None
    assert not scene.training.drained


def test_status_and_public_facts_come_from_the_services(tmp_path: Path) -> None:
    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        status = await scene.ask("status")
        assert status["services"]["pipeline"]["step"] == 41
        assert status["life"]["reason"] == "pipeline: fetching stage 1"
        exported = await scene.ask("export", path="/tmp/never-written")
        assert exported["step"] == 41
        with pytest.raises(ControlError) as refused:
            await scene.ask("export", path="/nodir/x.st")
        assert refused.value.reason == "the directory /nodir does not exist"
        assert "create it" in refused.value.hint
        with pytest.raises(ControlError, match="is not a file"):
            await scene.ask("export", path="/dev/null")
        training.can_drain.set()
        await scene.ask("drain")

    Scene(tmp_path).play(script)


def test_a_second_daemon_on_the_same_socket_is_refused_before_it_is_ready(tmp_path: Path) -> None:
    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        with pytest.raises(BusyError):
            listen(scene.startup.effective.paths.socket)
        training.can_drain.set()
        await scene.ask("drain")

    Scene(tmp_path).play(script)


def test_a_transport_that_cannot_start_is_an_error_a_person_can_read(tmp_path: Path) -> None:
    @asynccontextmanager
    async def broken(
        config: NodeConfig, paths: Paths, identity: Identity, rng: random.Random
    ) -> AsyncIterator[Network]:
        if config.listen:
            raise BusyError("cannot listen on /ip4/127.0.0.1/tcp/1", "choose another with --listen")
        yield Network(host=None, directory=None)  # type: ignore[arg-type]

    scene = Scene(tmp_path)

    async def main() -> None:
        await serve(scene.startup, connect=broken, supervisor=scene.supervisor)

    with pytest.raises(ExceptionGroup) as caught:
        trio.run(main)
    assert caught.group_contains(NodeError, match="cannot listen")
    assert not scene.supervisor.is_ready.is_set()


def test_http_is_served_from_ready_until_the_node_has_left(tmp_path: Path) -> None:
    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        address = (await scene.ask("status"))["network"]["http"]["address"]
        port = int(address.rpartition(":")[2])
        assert (await get(port, "/startupz")).status == 200
        assert (await get(port, "/readyz")).status == 503
        training.node.machine.lifecycle.has_state("pipeline", "has it")
        assert (await get(port, "/readyz")).status == 200
        assert "murmura_step 41.0" in (await get(port, "/metrics")).text
        training.stalled_s = 999.0
        assert (await get(port, "/healthz")).status == 503
        await scene.ask("drain")
        assert (await get(port, "/readyz")).status == 503
        training.can_drain.set()

    scene = Scene(tmp_path, http_listen="0")
    scene.play(script)
    assert scene.left


def test_without_the_setting_nothing_of_http_is_there(tmp_path: Path) -> None:
    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        assert (await scene.ask("status"))["network"]["http"] is None
        training.can_drain.set()
        await scene.ask("drain")

    Scene(tmp_path).play(script)


def test_the_page_link_is_private_and_outlasts_a_restart(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    links = []

    async def script(scene: Scene, nursery: trio.Nursery) -> None:
        training = await scene.trained()
        status = await scene.ask("status")
        state_dir = Path(status["node"]["state_dir"])
        links.append(link := stored_link(state_dir))
        assert link is not None
        assert (await scene.ask("page"))["link"] == page_link(state_dir) == link.url
        assert (state_dir / "page-link").stat().st_mode & 0o777 == 0o600
        assert (await get(link.port, "/")).status == 200
        assert link.secret not in f"{status}{caplog.text}"
        training.can_drain.set()
        await scene.ask("drain")

    caplog.set_level("DEBUG")
    for _ in range(2):
        Scene(tmp_path, page=True).play(script)
    assert links[0] == links[1]
