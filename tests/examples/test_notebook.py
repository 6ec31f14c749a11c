"""The example notebook in real Jupyter kernels, with a tiny model on loopback."""

import contextlib
import re
import shutil
import time
from pathlib import Path

import pytest

from murmura.node.machine.control.client import running_status
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.status_view.view import view_of
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process

EXAMPLES = Path(__file__).parents[2] / "examples"
INVITE = r"murmura1\S+\s"
LOCAL = "--listen /ip4/127.0.0.1/tcp/0 --threads 1 --device cpu"


class Session:
    """A kernel that is running the notebook's last cell."""

    def __init__(self, manager, client, request):
        self.interrupt = manager.interrupt_kernel
        self._client = client
        self._request = request
        self._has_ended = False
        self._output = ""

    def wait_for(self, pattern):
        deadline = time.monotonic() + 3 * PATIENCE_S
        while not (found := re.search(pattern, self._output)):
            assert not self._has_ended, self._output
            self._read(deadline)
        return found[0]

    def output(self):
        """Wait for the cell to end."""
        deadline = time.monotonic() + 3 * PATIENCE_S
        while not self._has_ended:
            self._read(deadline)
        return self._output

    def _read(self, deadline):
        message = self._client.get_iopub_msg(timeout=max(0, deadline - time.monotonic()))
        content = message["content"]
        assert message["msg_type"] != "error", content
        print(text := content.get("text", ""), end="")  # noqa: T201 - shown after a failure
        self._output += text
        if message["parent_header"].get("msg_id") == self._request:
            self._has_ended = content.get("execution_state") == "idle"


@contextlib.contextmanager
def session(folder, **settings):
    import nbformat
    from jupyter_client.manager import start_new_kernel

    notebook = nbformat.read(EXAMPLES / "notebook.ipynb", as_version=4)
    nbformat.validate(notebook)
    defaults, run = (cell.source for cell in notebook.cells if cell.cell_type == "code")
    manager, client = start_new_kernel(cwd=folder, startup_timeout=PATIENCE_S)
    try:
        client.execute(f"{defaults}\nglobals().update({settings!r})")
        yield Session(manager, client, client.execute(run))
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def view_after_a_step(directory):
    paths = Paths(directory / "state", directory / "state")
    deadline = time.monotonic() + PATIENCE_S
    while not (view := view_of(running_status(paths))).figures.step:
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return view


def test_a_notebook_starts_and_resumes_a_run_and_another_lends_to_it(tmp_path, monkeypatch):
    from testkit.swarm.huggingface.families import write_family

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    write_family("smollm2", tmp_path / "tiny")
    shutil.copy(EXAMPLES / "faq.csv", tmp_path)
    options = f"{LOCAL} --epochs 100 --no-rehearse --stay"  # so that the lender cannot be too late
    settings = {"MODEL": "tiny", "ARCHIVE": "drive.tar", "OPTIONS": options}
    work = tmp_path / "murmura-work"

    with session(tmp_path, **settings) as owner:
        owner.wait_for(INVITE)
        model, data = (fact.text for fact in view_after_a_step(work).sources)
        assert (model, data) == ("tiny, a transformer with 0.04M parameters", "faq.csv")
        owner.interrupt()
        assert "checkpoint saved at step" in owner.output()
    shutil.rmtree(work)  # the next session has only the drive

    with session(tmp_path, **settings) as owner:
        owner.wait_for(r"Resuming .*step [1-9]")
        invite = owner.wait_for(INVITE).strip()
        with session(tmp_path, INVITE=invite, DIRECTORY="lent", OPTIONS=LOCAL) as lender:
            assert "Finished faq" in lender.output()
        owner.wait_for("Finished faq")
        owner.interrupt()
        owner.output()
    own, lent = (folder / "model" / "model.safetensors" for folder in (work, tmp_path / "lent"))
    assert own.read_bytes() == lent.read_bytes()
