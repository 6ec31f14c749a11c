"""Pages stay open through `murmura train` and `murmura join`, until both have exited."""

import re
import shlex
import signal
import subprocess

import pytest

from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA
from testkit.node.processes import Daemon, daemons, environment, write_run_file
from testkit.patience import PATIENCE_S, until
from tests.node.http.browsing import control_page, expect_text, press, record_alarms, tile

pytestmark = pytest.mark.process

HELPER = ("--no-host", "--no-train")
JOB_S = 4 * PATIENCE_S


class Command(Daemon):
    """A node that another command than `murmura run` starts, with SIGINT ignored as by `&`."""

    def __init__(self, state_dir, name, *arguments):
        self._name = name
        ignoring = ("env", "--chdir", str(state_dir), "--ignore-signal=INT", *MURMURA)
        super().__init__(state_dir, *map(str, arguments), "--threads", "1", command=ignoring)

    def _spawn(self, arguments, environ):
        return super()._spawn((self._name, *arguments[1:]), environ)


def facts(page, box):
    texts = page.locator(f"{box} > *").all_inner_texts()
    return dict(zip(texts[::2], texts[1::2], strict=True))


def test_a_job_ends_with_its_result_and_without_an_error(opened, tmp_path_factory):
    folder = tmp_path_factory.mktemp("j")
    text = folder / "shelves.txt"
    text.write_text("".join(f"Shelf {n} holds {n * n % 97} jars.\n" for n in range(9000)))
    with daemons() as started:
        started.append(owner := Command(folder / "o", "train", text, "--tokens=60k", "--members=2"))
        owner.wait_ready()
        owners, hidden = control_page(opened, owner), control_page(opened, owner)
        hidden.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
        alarms = [record_alarms(owners), record_alarms(hidden)]
        press(owners, "Pause")  # so that the job cannot end before the lender's page is open
        expect_text(owners, "#state", "paused")
        started.append(lender := Command(folder / "l", "join", owner.ask("invite")["invite"]))
        until(lambda: "Control page" in lender.out.read_text() + lender.log.read_text())
        lenders = control_page(opened, lender, 360)
        alarms.append(record_alarms(lenders))
        press(owners, "Resume")

        assert [node.process.wait(JOB_S) for node in (owner, lender)] == [0, 0]
        for page in (owners, hidden, lenders):
            page.wait_for_selector("#exited")
            page.clock.install()
            page.clock.fast_forward("10:00")
            page.evaluate("turn(0)")
            assert page.inner_text("#state.good") == "finished"
            assert page.locator("#controls").is_hidden()
            last, steps = tile(page, "step").split(" of ")
            assert last == steps
            curve_ends = "({ data: [x, ...lines] }) => lines.map(y => x[y.findLastIndex(Boolean)])"
            assert page.evaluate(f"({curve_ends})(charts.loss.plot)") == [int(steps)] * 2
            assert facts(page, "#sources")["data"] == "shelves.txt"
            assert re.match(r"a byte transformer with [\d.]+M", facts(page, "#sources")["model"])
            assert "this node joined" in page.inner_text("#marks")
        assert [found() for found in alarms] == [[], [], []]

        result = facts(owners, "#result")
        assert result == facts(hidden, "#result")
        printed = owner.out.read_text() + owner.log.read_text()
        loss = float(re.search(r"Validation loss: (\d+\.\d+)", printed)[1])
        assert float(result["score"].split()[2].rstrip(",")) == pytest.approx(loss, abs=1e-3)
        assert result["saved"] == str(folder / "o/shelves.safetensors")
        assert "export" not in owners.inner_text("body")
        run_advice(owners, "generate", folder)

        assert re.fullmatch(r"[1-9][\d,]+ tokens, \d+% .*", facts(lenders, "#result")["your part"])
        run_advice(lenders, "export", folder)
        assert (folder / "PATH").exists()
        assert lenders.evaluate("document.documentElement.scrollWidth") <= 360


def run_advice(page, name, folder):
    _, *arguments = shlex.split(page.inner_text(f"#result code:has-text('murmura {name}')"))
    subprocess.run([*MURMURA, *arguments], cwd=folder, env=environment(folder), check=True)


def test_a_join_that_waits_says_so_and_ends_on_ctrl_c(tmp_path_factory):
    folder = tmp_path_factory.mktemp("w")
    with daemons() as started:
        started.append(owner := Daemon(folder / "o", "--run", str(write_run_file(folder)), *HELPER))
        owner.wait_ready()
        invite = owner.ask("invite")["invite"]
        owner.stop()
        started.append(lender := Command(folder / "l", "join", invite))
        lender.wait_ready()
        with pytest.raises(NodeError, match="still waiting for a member"):
            lender.ask("page")
        assert lender.end(signal.SIGINT) == 128 + signal.SIGINT
