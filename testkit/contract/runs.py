"""A tiny run of each mode, from `murmura new`."""

import re
from pathlib import Path

import torch
from click.testing import CliRunner, Result

from murmura.node.commands.cli.entry import murmura as cli
from testkit.swarm.data.corpus.runs import pairs, write_rows
from testkit.swarm.export.gguf.exports import write_mixture
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.lean import write_untrained
from testkit.swarm.huggingface.peft_adapters import write_adapters

OPTIONS = {
    "collective": ("--lora", "2"),
    "gossip": ("--lora", "2", "--mode", "gossip"),
    "moe": ("--mode", "moe"),
    "pipeline": ("--lora", "2", "--stages", "2"),
    "routed": ("--lora", "2", "--experts"),
}
"""The options with which `murmura new` writes each mode."""


def command(state_dir: Path, *arguments: object, stdin: str | None = None) -> Result:
    """Run a command in this process, which has already loaded torch. Raises NodeError."""
    threads = str(torch.get_num_threads())
    runner = CliRunner(env={"MURMURA_STATE_DIR": str(state_dir), "MURMURA_THREADS": threads})
    done = runner.invoke(cli, list(map(str, arguments)), input=stdin, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


def write_run(mode, folder, owner_dir, *options):
    """Return the paths of a run file and of its data."""
    rows = [{"question": f"What is on shelf {n}?", "answer": str(n)} for n in range(6)]
    data = write_rows(folder / "faq.jsonl", rows)
    if mode == "moe":
        model = write_mixture(folder / "model", num_hidden_layers=1, num_experts=2)
    else:
        model = write_family("smollm2", folder / "model", num_hidden_layers=2)
    common = ("--model", model, "--teach", "skill", "--passes", "2", "--validation", "0.3")
    features = ("--rehearse", "--failover", "10")
    text = command(owner_dir, "new", data, *common, *features, *OPTIONS[mode], *options).stdout
    # This limit would make members with their own data skip the steps of an extension.
    text = re.sub(r"passes_max = \S+", "passes_max = 1e6", text)
    text, found = re.subn(
        r"(?m)^share = .*\n(.*\n)context = .*", r"share = 0.1\n\1context = 8", text
    )
    assert found == 1, "a little rehearsal is enough"
    path = folder / "run.toml"
    path.write_text(_without_spares(mode, text))
    return path, data


def write_streamable_run(mode, folder, owner_dir):
    """Like `write_run`. Adapters get a 16-bit base, since a node does not stream a float32 one."""
    return write_run(mode, folder, owner_dir, *("--base-bits", "16") * ("--lora" in OPTIONS[mode]))


def _without_spares(mode, text):
    """The contract's guest must train, so it is no spare of a pipeline or a mixture."""
    return re.sub(r"(?m)^spares = .*\n", "", text) if mode in ("pipeline", "moe") else text


def write_preference_run(mode, folder, owner_dir):
    """Like `write_run`, for pairs that tune existing adapters further."""
    data = write_rows(folder / "pairs.jsonl", pairs(6))
    model = write_family("smollm2", folder / "model", num_hidden_layers=2)
    common = ("--model", write_adapters(folder / "adapters", model), "--validation", "0.3")
    path = folder / "run.toml"
    text = command(owner_dir, "new", data, *common, *OPTIONS[mode]).stdout
    path.write_text(
        _without_spares(mode, text).replace("\n[pipeline]", "\n[pipeline]\npacked = true")
    )
    return path, data


def write_lean_run(mode, folder, owner_dir):
    """Like `write_run`, for a new mixture with 16-bit experts."""
    data, model = write_untrained(folder, num_hidden_layers=1)
    common = ("--model", model, "--context", "16", "--batch", "4", "--tokens", "1k")
    options = ("--mode", mode, "--expert-bits", "16", "--failover", "10")
    path = folder / "run.toml"
    path.write_text(command(owner_dir, "new", data, *common, *options).stdout)
    return path, data
