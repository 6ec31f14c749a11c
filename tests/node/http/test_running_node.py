"""What the control page says about a real node is true. The tests share that node."""

import itertools
import random
import re
import shutil
import subprocess
import time

import pytest

from murmura.node.machine.host.limits import usage_of
from testkit.contract.runs import command
from testkit.node.processes import daemons
from testkit.patience import PATIENCE_S, until
from testkit.processes.forked import ForkedDaemon
from tests.node.http.browsing import control_page, expect_text, press, record_alarms, save, tile

pytestmark = pytest.mark.process

RUN = """
name = "lent"
mode = "collective"
{data}
[model]
layers = 2
context = 16
[training]
steps = 9000000
batch = 4
evaluate_every = 100
[collective]
local_steps = 5
codec = "float32"
"""
"""Each round moves megabytes, so that an unlimited link would exceed any limit below."""
FLAGS = ("--page", "--threads", "1", "--isolated-after-s", "2")
LONG_NAME = "W" * 32
BYTES_PER_S = 250_000
BURST_BYTES = 400_000
TENSOR_BYTES = 2_000_000


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("r")


@pytest.fixture(scope="module")
def owner(folder):
    """Its rows are too many to memorize, so the run never overfits, however far it gets."""
    shelves = random.Random(0).sample(range(10**9), 50_000)
    (text := folder / "text.txt").write_text("".join(f"Shelf {n} is full.\n" for n in shelves))
    data = command(folder / "o", "config", "data", text, "--kind", "examples").stdout
    (run := folder / "run.toml").write_text(RUN.format(data=data))
    with daemons() as started:
        started.append(node := ForkedDaemon(folder / "o", "--run", str(run), "--private", *FLAGS))
        node.wait_ready()
        yield node


@pytest.fixture
def page(opened, owner):
    page = control_page(opened, owner, 360, permissions=["clipboard-read", "clipboard-write"])
    expect_text(page, "#state", "training")
    return page


def settings(node):
    return node.ask("settings")["settings"]


def step(node):
    return node.ask("status")["services"].get("collective", {}).get("step") or 0


def limit_memory(page, text, limit_bytes):
    """Return once the node has restarted with the limit, and trains."""
    assert save(page, memory_max_mb=text).startswith("Saved.")
    read = "ask('/api/status').then(s => [s.limits.memory_max_bytes, s.view.activity.word], String)"
    until(lambda: page.evaluate(read) == [limit_bytes, "training"])


def test_a_memory_limit_is_refused_or_kept(page, owner):
    refusal = save(page, memory_max_mb=300)
    need_mb = int(re.search(r"“Memory \(MB\)” is too low: .* at least (\d+) MB", refusal)[1])
    assert page.get_attribute("[aria-invalid=true]", "name") == "memory_max_mb"
    assert settings(owner)["memory_max_mb"] is None
    limit_memory(page, need_mb, need_mb << 20)
    last = step(owner) + 110  # with a validation
    while step(owner) < last:
        assert usage_of(owner.process.pid).memory_bytes <= need_mb << 20
        time.sleep(0.1)
    limit_memory(page, "unlimited", None)


@pytest.mark.skipif(bool(shutil.which("nvidia-smi")), reason="this machine has nvidia-smi")
def test_a_rule_that_cannot_work_is_saved_with_a_warning(page, owner):
    warning = "has no effect without nvidia-smi"
    assert warning in save(page, schedule_gpu_mb=1000)
    expect_text(page, "#warnings", warning)
    assert warning in owner.command("config", "set", "schedule_gpu_mb", "900").stderr
    assert save(page, schedule_gpu_mb="never") == "Saved."
    page.wait_for_selector("#warnings", state="hidden")


def test_the_form_keeps_edits_and_follows_the_node(page, owner):
    assert save(page, upload_mbit_s=900) == "Saved."
    page.fill("[name=upload_mbit_s]", "800")
    assert page.inner_text("#saved") == ""
    page.click("#limits summary")
    assert "not saved" in page.inner_text("#limits summary")
    page.click("#limits summary")
    owner.command("config", "set", "download_mbit_s", "700")
    until(lambda: page.input_value("[name=download_mbit_s]") == "700")
    assert page.input_value(".edited input") == "800"
    press(page, "Discard changes")
    assert page.input_value("[name=upload_mbit_s]") == "900"

    assert "“Hours” must be hours like" in save(page, schedule_hours="night")
    assert page.evaluate("document.activeElement.matches('[aria-invalid=true]')")
    hour = time.localtime().tm_hour
    hours = f"{hour}:00 \N{EN DASH} {(hour + 3) % 24}:00"
    assert save(page, schedule_hours=hours) == "Saved."
    assert settings(owner)["schedule_hours"] == [hours]
    words = {"schedule_hours": "always", "upload_mbit_s": "Unlimited", "download_mbit_s": "none"}
    assert save(page, **words) == "Saved."
    assert not any(settings(owner)[key] or page.input_value(f"[name={key}]") for key in words)
    assert page.locator(".edited, [aria-invalid], #unsaved:visible").count() == 0


def test_a_pause_keeps_the_progress_and_says_why_and_until_when(page, owner, folder):
    reached = until(lambda: owner.ask("status")["services"]["history"]["step"])
    press(page, "Pause")
    expect_text(page, "#state", "paused")
    assert page.inner_text("#reason") == "at your request, until you press Resume"
    assert int(tile(page, "step").split()[0].replace(",", "")) >= reached
    assert float(tile(page, "training loss")) > 0
    assert page.evaluate("document.activeElement.textContent") == "Resume"

    (program := folder / "jar-game").symlink_to(shutil.which("sleep"))
    with subprocess.Popen([program, str(10 * PATIENCE_S)]) as game:
        try:
            save(page, schedule_programs=program.name)
            press(page, "Resume")
            expect_text(page, "#reason", "jar-game is running")
        finally:
            game.kill()
    assert page.evaluate("document.activeElement.textContent") == "Stay paused"
    expect_text(page, "#reason", "a moment ago; resumes in")
    save(page, schedule_programs="none")
    expect_text(page, "#state", "training")


def expect_limited(node, counter):
    """Check every interval, once a tensor that was in flight has passed."""

    def sample():
        return time.monotonic(), node.ask("status")["network"][counter], time.monotonic()

    def has_moved(byte_count):
        samples.append(sample())
        return samples[-1][1] > samples[0][1] + byte_count

    for _ in range(2):
        samples = [sample()]
        until(lambda: has_moved(TENSOR_BYTES), every_s=0.2)
    for (from_s, before, _), (_, after, to_s) in itertools.combinations(samples, 2):
        assert after - before <= BYTES_PER_S * (to_s - from_s) + BURST_BYTES


def test_a_lender_joins_late_is_limited_and_stops(opened, page, owner, folder):
    page.click("#inviting summary")
    expect_text(page, "#reach", "only for another node on this machine")
    press(page, "Copy")
    invite = page.evaluate("navigator.clipboard.readText()").split()[-1]
    until(lambda: owner.ask("status")["services"]["collective"]["held_out_step"])
    with daemons() as started:
        started.append(
            node := ForkedDaemon(folder / "l", "--join", invite, "--name", LONG_NAME, *FLAGS)
        )
        node.wait_ready()
        lenders = control_page(opened, node)
        expect_text(lenders, "#state", "training")
        until(lambda: node.ask("status")["services"]["presence"]["validation"])
        lenders.evaluate("turn(0)")
        loss, at = tile(lenders, "validation loss").replace(",", "").split(" at step ")
        known = dict(owner.ask("history")["validation"]) | dict(node.ask("history")["validation"])
        assert int(at) > 0
        assert float(loss) == pytest.approx(known[int(at)], rel=1e-3)
        assert "\ndata       text.txt\n" in node.command("status").stdout

        until(lambda: owner.ask("invite")["invite"] != invite)
        for _ in range(2):  # the second answer was asked for after the change
            with page.expect_response("**/api/actions/invite"):
                pass
        expect_text(page, "#contributors", LONG_NAME)
        assert page.inner_text("#invite").split()[-1] == invite
        assert page.inner_text("#copied") == "Copied."
        assert page.eval_on_selector(".scrolls", "box => box.scrollWidth <= box.clientWidth")

        for key, counter in (
            ("upload_mbit_s", "sent_bytes"),
            ("download_mbit_s", "received_bytes"),
        ):
            save(lenders, **{key: 8 * BYTES_PER_S / 1e6})
            expect_limited(node, counter)
            save(lenders, **{key: ""})

        alarms = record_alarms(page)
        node.command("stop")
        expect_text(lenders, "#state.idle", "stopped")
        expect_text(page, "#away", LONG_NAME)
        assert tile(page, "members") == "1"
        until(lambda: re.search(r"alone for (\d\d s|\d min)", owner.command("status").stdout))
        page.evaluate("turn(0)")
        assert page.inner_text("#state.good") == "training"
        assert alarms() == []
