"""One tuned model, exported as GGUF and as safetensors."""

from pathlib import Path

import torch

from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.export.models import perturbed
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers


def tuned(base, *, stages=0, **options):
    options["all_weights"] = not options.get("rank")
    run = new(write_rows(base.parent / "faq.jsonl", faq(3)), base, stages=stages, **options)
    return run, perturbed(run, stages or 1)[0]


def export_both(base, *, dtype="", **options):
    run, parameters = tuned(base, **options)
    file, folder = base.parent / "model.gguf", base.parent / "merged"
    save_model(file, run, parameters, describe(run, 1), dtype=dtype)
    save_model(folder, run, parameters, describe(run, 1), dtype=dtype, merge=bool(run.model.lora))
    return file, folder


def write_mixture(folder: Path, **config: object) -> Path:
    """Write a Qwen3-MoE whose experts are strong enough to decide its output."""
    base = write_family("smollm2", folder)
    dense = transformers.AutoConfig.from_pretrained(base).to_diff_dict()
    del dense["model_type"]
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
    keys = dense | experts | {"norm_topk_prob": True, "initializer_range": 0.2} | config
    with torch.random.fork_rng():
        torch.manual_seed(0)
        transformers.Qwen3MoeForCausalLM(transformers.Qwen3MoeConfig(**keys)).save_pretrained(base)
    return base


def with_splitting(base, name, ignore_merges=True):
    """Give a byte-level stand-in the pattern that `transformers` has for `llama3` or `tekken`."""
    from tokenizers import Regex, Tokenizer, pre_tokenizers
    from transformers.integrations.gguf.gguf_tokenizer_mapping import GGUF_PRE_TOKENIZER_SPLITS

    tokenizer = Tokenizer.from_file(str(base / "tokenizer.json"))
    as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    split = pre_tokenizers.Split(Regex(GGUF_PRE_TOKENIZER_SPLITS[name]), "isolated")
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([split, as_bytes])
    tokenizer.model.ignore_merges = ignore_merges
    tokenizer.save(str(base / "tokenizer.json"))
    return base
