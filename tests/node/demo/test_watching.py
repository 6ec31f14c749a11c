"""How the demo waits: it looks until it sees, and says whose log to read when there is nothing more to see."""

from __future__ import annotations

import functools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from murmura.node.commands.demo import watching
from murmura.node.commands.demo.runner import Fault, Swarm, train
from murmura.node.commands.demo.scenarios.pipeline import faults
from murmura.node.commands.demo.scenarios.pipeline.cluster import PipelineCluster
from murmura.node.commands.demo.watching import Watch
from murmura.node.errors import NodeError, NotRunningError


def status(*, state: str = "serving", **pipeline: Any) -> dict[str, Any]:
    """A node's status with what the demo reads of it."""
    return {
        "life": {"state": state},
        "node": {"peer_id": "12D3KooWTest"},
        "run": {"mode": "pipeline"},
        "services": {"pipeline": pipeline},
    }


class FakeNode:
    """Answers with one status after the other and stays at the last."""

    scripts: dict[str, list[Any]]

    def __init__(self, folder: Path, *flags: str, command: Any = ()) -> None:
        self.name = folder.name
        self.process = SimpleNamespace(poll=lambda: self.code, kill=self.kill)
        self.code: int | None = None
        self._answers = list(self.scripts[self.name])

    def ask(self, method: str, **params: Any) -> Any:
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer

    def family(self) -> set[int]:
        return set()

    def tail(self) -> str:
        return f"the last line of {self.name}"

    def left_behind(self) -> set[int]:
        return set()

    def kill(self) -> None:
        self.code = -9

    def close(self) -> None:
        pass


class Notes:
    """A screen that keeps what was said."""

    def __init__(self) -> None:
        self.said: list[str] = []

    def show(self, cluster: Any) -> None:
        pass

    def progress(self, text: str) -> None:
        pass

    def say(self, text: str) -> None:
        self.said.append(text)

    def close(self) -> None:
        pass


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Any]]:
    """Name -> what that node answers."""
    scripts: dict[str, list[Any]] = {}
    monkeypatch.setattr(FakeNode, "scripts", scripts, raising=False)
    monkeypatch.setattr(watching, "LocalNode", FakeNode)
    return scripts


def watch_of(nodes: dict[str, list[Any]]) -> Watch[PipelineCluster]:
    watch = Watch(Path("unused"), Notes(), PipelineCluster)
    for name in nodes:
        watch.start(name, role="hosts, trains")
    return watch


def test_waiting_ends_with_the_cluster_that_was_waited_for(nodes: dict[str, list[Any]]) -> None:
    nodes["n1"] = [status(step=step, stage=0) for step in range(5)]
    cluster = watch_of(nodes).until(lambda cluster: cluster.step >= 3, what="step 3", every_s=0.0)
    assert cluster.step == 3


def test_a_node_whose_socket_is_not_there_yet_is_starting(nodes: dict[str, list[Any]]) -> None:
    nodes["n1"] = [NotRunningError("nobody answers"), status(step=1)]
    watch = watch_of(nodes)
    assert watch.look().find("n1").state == "starting"
    assert watch.look().find("n1").state == "serving"


def test_when_nothing_happens_the_log_of_a_node_that_does_not_serve_is_shown(
    nodes: dict[str, list[Any]],
) -> None:
    nodes["n1"] = [status(step=4, stage=0, waiting_for="8 microbatches")]
    nodes["n2"] = [status(state="syncing", step=2)]
    with pytest.raises(NodeError) as raised:
        watch_of(nodes).until(lambda cluster: False, what="step 5", every_s=0.0, still_s=0.0)
    assert "at step 4 while waiting for step 5" in raised.value.reason
    assert raised.value.hint == "the last line of n2"


def test_when_all_serve_and_nothing_happens_the_leader_is_asked_what_it_waits_for(
    nodes: dict[str, list[Any]],
) -> None:
    nodes["n1"] = [status(step=4, stage=0)]
    nodes["n2"] = [status(step=4, stage=1, leading=True, waiting_for="8 microbatches")]
    with pytest.raises(NodeError, match="waits for 8 microbatches") as raised:
        watch_of(nodes).until(lambda cluster: False, what="step 5", every_s=0.0, still_s=0.0)
    assert raised.value.hint == "the last line of n2"


def test_a_node_that_ends_by_itself_ends_the_demo_with_its_log(nodes: dict[str, list[Any]]) -> None:
    nodes["n1"] = [status(step=4)]
    watch = watch_of(nodes)
    watch._watched["n1"].node.code = 78  # type: ignore[attr-defined]
    with pytest.raises(NodeError, match="exit code 78") as raised:
        watch.look()
    assert raised.value.hint == "the last line of n1"


def test_a_node_without_the_text_ends_the_demo(nodes: dict[str, list[Any]]) -> None:
    nodes["n1"] = [status(data_problem="the text is another one")]
    with pytest.raises(NodeError, match="the text is another one"):
        watch_of(nodes).until(lambda cluster: False, what="training", every_s=0.0)


def test_a_killed_node_is_not_asked_any_more_and_counts_for_nothing(
    nodes: dict[str, list[Any]],
) -> None:
    nodes["n1"] = [status(step=9, stage=0)]
    nodes["n2"] = [status(step=4, stage=1)]
    watch = watch_of(nodes)
    watch.look()
    watch.kill("n1")
    cluster = watch.look()
    assert cluster.find("n1").state == "killed"
    assert cluster.step == 4
    assert [snapshot.name for snapshot in cluster.hosting] == ["n2"]


def swarm_of(*faults: Fault[Any]) -> Swarm[PipelineCluster]:
    return Swarm(
        cluster_type=PipelineCluster,
        start=lambda watch: watch.start("n1", role="hosts, trains"),
        faults=faults,
        is_done=lambda cluster: cluster.step == 9,
    )


def test_the_runner_injects_each_fault_at_its_step_and_reports_a_failed_exit(
    nodes: dict[str, list[Any]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    nodes["n1"] = [status(step=step) for step in (0, 3, 3, 4, 6, 6, 9)]
    monkeypatch.setattr(watching, "stop_all", lambda nodes: dict.fromkeys(nodes, 74))
    scheduled = [Fault(step, lambda watch: watch.look().step) for step in (3, 5)]
    outcome = train(swarm_of(*scheduled), tmp_path, Notes())
    assert [fault.finding for fault in scheduled] == [3, 6]
    assert (outcome.cluster.step, outcome.models) == (9, [tmp_path / "n1.safetensors"])
    assert "exit code 74" in outcome.failures[0]


def test_leaving_is_said_and_the_last_picture_shows_nodes_that_have_drained(
    nodes: dict[str, list[Any]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    nodes["n1"] = [status(step=9, stage=0)]
    monkeypatch.setattr(watching, "stop_all", lambda nodes: dict.fromkeys(nodes, 0))
    screen = Notes()
    shown: list[PipelineCluster] = []
    monkeypatch.setattr(screen, "show", shown.append)
    assert train(swarm_of(), tmp_path, screen).failures == []
    assert [what.split()[0].strip(":") for what in screen.said] == [
        "exported",
        "draining",
        "drained",
    ]
    assert [snapshot.state for snapshot in shown[-1].snapshots] == ["drained"]


def member(*, stage: int, counted: int, step: int = 7, leading: bool = False) -> dict[str, Any]:
    return status(
        stage=stage,
        step=step,
        counting_step=step + 1,
        microbatches_counted_in_step=counted,
        leading=leading,
    )


def test_the_leader_is_killed_with_work_in_a_step_that_its_stage_has_not_finished(
    nodes: dict[str, list[Any]],
) -> None:
    """First n1 has nothing, then its stage is almost done; in the next step both are right."""
    nodes["n1"] = [
        member(stage=0, counted=0, leading=True),
        member(stage=0, counted=4, leading=True),
        member(stage=0, counted=3, leading=True, step=8),
    ]
    nodes["n2"] = [
        member(stage=0, counted=3),
        member(stage=0, counted=3),
        *2 * [member(stage=0, counted=2, step=8)],
        member(stage=0, counted=0, step=9),
    ]
    killed = faults.kill_leader_with_work(watch_of(nodes), microbatches=8)
    assert (killed.name, killed.step) == ("n1", 9)
    assert killed.held == "3 microbatches counted"


def test_a_leader_without_a_replica_is_not_killed(
    nodes: dict[str, list[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes["n1"] = [member(stage=0, counted=3, leading=True)]
    monkeypatch.setattr(Watch, "until", functools.partialmethod(Watch.until, still_s=0.0))
    with pytest.raises(NodeError, match="the leader to have work"):
        faults.kill_leader_with_work(watch_of(nodes), microbatches=8)
