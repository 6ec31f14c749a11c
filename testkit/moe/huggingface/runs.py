"""Runs of `murmura new --mode moe` on a tiny published checkpoint."""

from murmura.node.stored.run_file.reading import read_run_file
from testkit.contract.runs import command
from testkit.swarm.data.corpus.runs import write_rows
from testkit.swarm.export.gguf.exports import write_mixture


def write_text(folder):
    rows = [{"text": f"Shelf {n} has {n % 7} green bottles."} for n in range(200)]
    (folder / "corpus").mkdir(exist_ok=True)
    return write_rows(folder / "corpus" / "text.jsonl", rows).parent


def new_run(folder, *options):
    """Write `run.toml`, and return its run."""
    common = ("--mode", "moe", "--context", 16, "--batch", 6, "--no-shards")
    text = command(folder / "owner", "new", write_text(folder), *common, *options).stdout
    (folder / "run.toml").write_text(text)
    return read_run_file(folder / "run.toml")


def published_run(folder, *options, **config):
    model = write_mixture(folder / "model", num_hidden_layers=2, **config)
    return new_run(folder, "--model", model, *options)
