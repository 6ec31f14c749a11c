"""`murmura serve`, `chat` and GGUF export on a real node's run."""

import subprocess
import sys

import openai
import pytest

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.machine.control.local import stop_all
from murmura.protocols.shown import shown_lines
from testkit.node.processes import daemons
from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon
from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.swarm.huggingface.families import write_family
from tests.processes.fine_tuning import trained

pytestmark = pytest.mark.process
MURMURA = (sys.executable, "-m", "murmura")


def test_a_running_and_a_stopped_node_give_the_same_answer(tmp_path):
    base, data = (
        write_family("qwen3", tmp_path / "base"),
        write_rows(tmp_path / "faq.jsonl", faq(8)),
    )
    (tmp_path / "run.toml").write_text(run_file_for(str(data), model=str(base), rank=2))
    with daemons() as started:
        flags = "--threads", "1", "--notices", "off"
        run = "--run", str(tmp_path / "run.toml"), "--private"
        started.append(founder := ForkedDaemon(tmp_path / "a", *run, *flags))
        founder.wait_ready()
        founder.wait_until(trained, PATIENCE_S)
        # A joiner knows the run as it was sent, without the model's path.
        invite = founder.ask("invite")["invite"]
        started.append(node := ForkedDaemon(tmp_path / "b", "--join", invite, *flags))
        node.wait_ready()
        node.wait_until(trained, PATIENCE_S)
        for _ in range(2):  # the second replaces the first
            exported = node.command("export", str(tmp_path / "model.gguf"))
            assert exported.returncode == 0, exported.stderr
        assert (tmp_path / "model.gguf").read_bytes().startswith(b"GGUF")
        own = ("--state-dir", str(node.paths.state_dir), "--threads", "1")
        with subprocess.Popen(
            [*MURMURA, "serve", "--listen", "0", *own], stdout=subprocess.PIPE, text=True
        ) as server:
            try:
                with openai.OpenAI(
                    base_url=server.stdout.readline().split()[-1], api_key="-"
                ) as client:
                    reply = client.chat.completions.create(
                        model="",
                        messages=[{"role": "user", "content": "Hi"}],
                        temperature=0,
                        max_tokens=8,
                    )
            finally:
                server.terminate()
        assert server.returncode == 0
        stop_all(started)
    chat = [*MURMURA, "chat", "--temperature", "0", "--max-tokens", "8", *own]
    answer = subprocess.check_output(chat, input="Hi\n", text=True, timeout=PATIENCE_S)
    assert answer.strip()
    assert shown_lines(answer) == shown_lines(reply.choices[0].message.content) + "\n"
    assert not list(node.paths.state_dir.glob("snapshot-*"))
