"""A tiny run of each mode, from `murmura new` wherever the mode supports that."""

import re

import torch
from click.testing import CliRunner

from murmura.node.amendments.keys import default_key
from murmura.node.cli.entry import murmura as cli
from murmura.protocols.run.traits import Feature, traits_of
from tests.swarm.data.corpus.runs import write_rows
from tests.swarm.huggingface.families import write_family

OPTIONS = {
    "collective": ("--lora", "2"),
    "gossip": ("--lora", "2", "--mode", "gossip"),
    "pipeline": ("--lora", "2", "--stages", "2"),
    "routed": ("--lora", "2", "--experts"),
}
"""The options with which `murmura new` writes each mode."""
TABLES = {"moe": "grid = [2]\nhidden = 16\nnoise = 0.2"}
"""The settings of the modes that it cannot write."""
_BY_HAND = """\
name = "contract"
mode = "{mode}"
{data}
[model]
layers = 1
width = 16
heads = 2
context = 16
[training]
steps = 8
batch = 4
evaluate_every = 4
evaluation_samples = 8
[{mode}]
{table}
[security]
owner_key = "{owner}"
"""


def command(state_dir, *arguments):
    """Run a command in this process, which has already loaded torch. Raises NodeError."""
    threads = str(torch.get_num_threads())
    runner = CliRunner(env={"MURMURA_STATE_DIR": str(state_dir), "MURMURA_THREADS": threads})
    done = runner.invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


def write_run(mode, folder, owner_dir):
    """Return the paths of a run file and of its data."""
    if traits_of(mode).has(Feature.NEW):
        rows = [{"question": f"What is on shelf {n}?", "answer": str(n)} for n in range(6)]
        data = write_rows(folder / "faq.jsonl", rows)
        model = write_family("smollm2", folder / "model", num_hidden_layers=2)
        common = ("--model", model, "--teach", "skill", "--passes", "2", "--validation", "0.3")
        text = command(owner_dir, "new", data, *common, *OPTIONS[mode]).stdout
        # This limit would make members with their own data skip the steps of an extension.
        text = re.sub(r"passes_max = \S+", "passes_max = 1e6", text)
    else:
        data = folder / "text.txt"
        data.write_text("".join(f"{n} green bottles\n" for n in range(400)))
        other_run = command(owner_dir, "new", data, "--context", 16).stdout
        text = _BY_HAND.format(
            mode=mode,
            data=re.search(r"(?ms)^\[data\].*?(?=^\[model\])", other_run)[0],
            table=TABLES[mode],
            owner=default_key(owner_dir).peer_id,
        )
    path = folder / "run.toml"
    path.write_text(text)
    return path, data
