"""A corpus for pretraining, and an independent loss of the exported model."""

import random
import tomllib

from testkit.journeys.steps import kept_run_file
from testkit.swarm.data.shards.corpora import write_shard
from testkit.swarm.huggingface.folders import LETTER

SHARDS = 24


def write_corpus(folder):
    """Return the text: documents of shuffled sentences, so that no two rows are alike."""
    rng, words, every = random.Random(0), LETTER.split(), []
    for shard in range(SHARDS):
        lines = [" ".join([*words, *rng.sample(words, 3)]) for _ in range(1200)]
        texts = ["\n".join(lines[start : start + 10]) for start in range(0, len(lines), 10)]
        write_shard(folder / f"{shard}.{'parquet' if shard % 2 else 'jsonl.zst'}", texts)
        every += texts
    return "</s>".join(every)


def transformers_loss(machine, text):
    """Measure the export on the node's validation rows, which must be pieces of the corpus."""
    import torch
    from safetensors.torch import load_file
    from transformers import AutoModelForCausalLM, AutoTokenizer

    run = tomllib.loads(kept_run_file(machine).read_text())
    stored = load_file(next(machine.home.glob("**/validation.safetensors")))
    rows = stored["tokens"].long().tensor_split(stored["ends"][:-1])
    rows = rows[: run["training"]["evaluation_samples"]]
    model = AutoModelForCausalLM.from_pretrained(machine.home / "model")
    tokenizer = AutoTokenizer.from_pretrained(machine.home / "model")
    assert tokenizer.decode(rows[0]) in text.replace("</s>", tokenizer.eos_token)
    with torch.no_grad():
        sums = [model(row[None], labels=row[None]).loss.item() * (len(row) - 1) for row in rows]
    return sum(sums) / sum(len(row) - 1 for row in rows)
