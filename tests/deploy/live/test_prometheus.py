"""Every alert fires for a real fault of real daemons, and every query of the dashboard has data."""

import json
import re
import sys
import sysconfig
import time
from contextlib import ExitStack

import pytest

from murmura.node.machine.control.local import LocalNode
from testkit.node.processes import REPOSITORY, environment
from testkit.processes.board import Board
from testkit.processes.forked import ForkedDaemon
from tests.deploy.live.prometheus import RULES, free_port, prometheus, scrape_job
from tests.deploy.live.runs import run_file
from tests.deploy.live.tools import DEPLOY, run, until

TABLES = {
    "collective": "local_steps = 10",
    "pipeline": "stages = 2\nmicrobatches = 2\nreplicas_to_start = 1",
    "gossip": "batch_every_s = 0.05\nneighbours_to_start = 1",
    "moe": "grid = [2, 2]\nk = 1\nhidden = 16\nnodes_to_start = 2",
}
DIGITS = '[data]\nkind = "digits"\n[model]\nkind = "mlp"\nlayers = 2\nwidth = 16\n'
DASHBOARD = json.loads((DEPLOY / "grafana/murmura.json").read_text())
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
SERVICES_DOWN = 'murmura_service_up{job=~"$job"} == 0'
MEMORY_LIMIT = 'murmura_memory_limit_bytes{job=~"$job"}'
QUIET_S = 5


class Fleet:
    """Daemons on loopback, and the Prometheus that scrapes them."""

    def __init__(self, directory, stack):
        self._directory, self._stack = directory, stack
        self._instances = {}
        self._targets = directory / "targets.json"
        self._targets.write_text("[]")
        job = scrape_job("murmura")
        del job["static_configs"]
        job["file_sd_configs"] = [{"files": [str(self._targets)], "refresh_interval": "1s"}]
        self.server = stack.enter_context(prometheus(directory, job))

    def found(self, mode, *flags, table=None, **options):
        path = self._directory / "run.toml"
        text = run_file(mode, table or TABLES[mode], stdlib=sysconfig.get_path("stdlib"))
        if mode == "gossip":  # only images have an accuracy
            text = re.sub(r"(?s)\[data\].*(?=\[training\])", DIGITS, text)
        path.write_text(text)
        return self.start("--run", str(path), *flags, **options)

    def join(self, node, *flags, **options):
        return self.start("--join", node.ask("invite")["invite"], *flags, **options)

    def start(self, *flags, **options):
        instance = f"127.0.0.1:{free_port()}"
        state = self._directory / f"n{len(self._instances)}"
        flags = (*flags, "--http-listen", instance, "--threads", "1", "--checkpoint-every-s", "2")
        node = LocalNode(state, *flags, **options) if options else ForkedDaemon(state, *flags)
        self._stack.enter_context(node).wait_ready()
        self._instances[node] = instance
        self._targets.write_text(json.dumps([{"targets": list(self._instances.values())}]))
        return node

    def has(self, node, expression):
        """Wait until the expression has a sample for this node."""
        query = f'({expression}) and on (instance) up{{instance="{self._instances[node]}"}}'
        until(lambda: self.server.query(query))

    def alerts(self, node):
        firing = self.server.firing()
        ours = (each for each in firing if each["labels"]["instance"] == self._instances[node])
        return {each["labels"]["alertname"]: each["annotations"]["summary"] for each in ours}

    def fires(self, node, name):
        summary = until(lambda: self.alerts(node).get(name))
        assert not re.search(r"<no value>|error expanding|^ | {2}| $", summary), summary

    def ends(self, node, name):
        until(lambda: name not in self.alerts(node))

    def stays_quiet(self):
        """Wait for a period in which Prometheus has scraped and no alert was even pending."""
        started_s = time.monotonic()
        quiet = f"count(up == 1) unless on () count(count_over_time(ALERTS[{QUIET_S}s]))"
        until(lambda: time.monotonic() - started_s > QUIET_S and self.server.query(quiet))

    def shows(self, query):
        sys.stdout.write(f"{query}\n")
        until(lambda: self.server.query(query.replace("$job", "murmura")))


@pytest.fixture
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("f"), stack)


HELPER = ("--no-host", "--no-train")


@pytest.mark.parametrize("mode", TABLES)
def test_a_healthy_run_fills_the_dashboard_and_has_no_alert(fleet, mode):
    first = fleet.found(mode)
    second = fleet.join(first)
    for node in (first, second):
        fleet.has(node, "murmura_step > 10 and murmura_healthy == 1")
    others = tuple(f"murmura_{other}_" for other in TABLES if other != mode)
    for query in QUERIES:
        if query not in (SERVICES_DOWN, MEMORY_LIMIT) and not any(name in query for name in others):
            fleet.shows(query)
    fleet.stays_quiet()


def test_a_lost_stage(fleet):
    first = fleet.found("pipeline", table=TABLES["pipeline"].replace("stages = 2", "stages = 3"))
    survivors, victim = [first, fleet.join(first)], fleet.join(first)
    for node in survivors:
        fleet.has(node, "murmura_step > 3 and murmura_peers == 3")
    victim.kill()
    fleet.fires(victim, "MurmuraDown")
    for name in ("MurmuraStageEmpty", "MurmuraRunStandsStill", "MurmuraUnhealthy"):
        fleet.fires(first, name)


def test_a_lost_host_of_experts(fleet):
    host = fleet.found("moe", table=TABLES["moe"].replace("start = 2", "start = 1"))
    trainer = fleet.join(host, "--no-host")
    fleet.has(trainer, "murmura_moe_experts_alive == murmura_moe_experts")
    host.kill()
    fleet.fires(trainer, "MurmuraExpertsMissing")


def test_a_node_without_peers(fleet):
    first = fleet.found("collective", *HELPER)
    second = fleet.join(first, *HELPER, "--isolated-after-s", "2")
    fleet.has(second, "murmura_connected_peers > 0")
    first.kill()
    fleet.fires(second, "MurmuraIsolated")


@pytest.mark.parametrize("mode", ["collective", "pipeline", "gossip"])
def test_a_model_that_diverges(fleet, tmp_path, mode):
    launcher = (sys.executable, str(REPOSITORY / "tests/deploy/live/diverging_launcher.py"))
    environ = environment(tmp_path) | {"PYTHONPATH": str(REPOSITORY)}
    first = fleet.found(mode, environ=environ, command=launcher)
    fleet.join(first, environ=environ, command=launcher)
    fleet.fires(first, "MurmuraLossIsNoNumber")


def test_a_computation_that_hangs(fleet, tmp_path):
    launcher = (sys.executable, str(REPOSITORY / "tests/processes/slow_launcher.py"))
    node = fleet.found("collective", environ=environment(tmp_path), command=launcher)
    fleet.has(node, "murmura_step > 0")
    (tmp_path / "hung").touch()
    fleet.fires(node, "MurmuraTaskHangs")
    (tmp_path / "hung").unlink()
    fleet.ends(node, "MurmuraTaskHangs")


def test_a_service_that_keeps_failing(fleet, tmp_path):
    launcher = (sys.executable, str(REPOSITORY / "tests/deploy/live/failing_launcher.py"))
    node = fleet.found("collective", environ=environment(tmp_path), command=launcher)
    fleet.has(node, "murmura_step > 0")
    (tmp_path / "broken").touch()
    fleet.fires(node, "MurmuraServiceFails")
    fleet.shows(SERVICES_DOWN)


def test_a_node_at_its_memory_limit(fleet):
    node = fleet.found("collective", *HELPER, "--memory-max-mb", "256")
    fleet.fires(node, "MurmuraMemoryShort")
    fleet.shows(MEMORY_LIMIT)


def test_a_wrong_clock(fleet, tmp_path):
    board = Board(tmp_path)
    board.set_clock(ahead_s=900.0)
    node = fleet.join(fleet.found("collective", *HELPER), *HELPER, environ=board.environ)
    fleet.fires(node, "MurmuraClockOff")
    board.set_clock(ahead_s=0.0)
    fleet.ends(node, "MurmuraClockOff")


def test_an_old_checkpoint(fleet, tmp_path):
    board = Board(tmp_path)
    board.set_clock(ahead_s=0.0)
    node = fleet.found("collective", environ=board.environ)
    fleet.has(node, "murmura_checkpoints > 0")
    (checkpoints,) = node.paths.state_dir.glob("runs/*/checkpoints")
    run("mount", "-o", "bind,ro", checkpoints, checkpoints)
    try:
        node.wait_until(lambda status: status["services"]["checkpoints"]["problem"])
        board.set_clock(ahead_s=3 * 3600.0)
        fleet.fires(node, "MurmuraCheckpointOld")
    finally:
        run("umount", "--lazy", checkpoints)
    fleet.ends(node, "MurmuraCheckpointOld")


def test_a_node_that_pauses_for_hours_has_no_alert(fleet, tmp_path):
    board = Board(tmp_path)
    board.set_clock(ahead_s=0.0)
    node = fleet.found("collective", environ=board.environ)
    fleet.has(node, "murmura_checkpoints > 0")
    node.ask("pause")
    fleet.has(
        node,
        'murmura_state{state="paused"} == 1 and on (instance) murmura_checkpoint_age_seconds > 5',
    )
    board.set_clock(ahead_s=8 * 3600.0)
    fleet.has(node, "murmura_checkpoint_age_seconds > 3600")
    fleet.stays_quiet()


def test_every_alert_is_tested():
    with open(__file__) as source:
        assert set(re.findall(r'"(Murmura\w+)"', source.read())) == set(
            re.findall(r"alert: (\w+)", RULES)
        )
