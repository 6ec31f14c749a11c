"""Recompute a run's validation loss from an export.

Neither the product's sampler nor its loss is used: the windows follow "Validation loss" in
docs/run.md, and Hugging Face exports are loaded by `transformers` and `peft` alone.
"""

import hashlib
import struct
import tomllib

import torch
import torch.nn.functional as F

import murmura


def validation_windows(tokens, run_file):
    """Return the validation sequences, (samples, context + 1)."""
    run = tomllib.loads(run_file.read_text())
    context, training = run["model"]["context"], run["training"]
    batch = training["batch"] // run.get("pipeline", {}).get("microbatches", 1)
    tail = tokens[len(tokens) - int(len(tokens) * run["data"].get("held_out", 0.05)) :]
    key = run.get("seed", 0).to_bytes(8, "little")
    windows = []
    for index in range(-(-training.get("evaluation_samples", 16) // batch)):
        for row in range(batch):
            counter = struct.pack("<QQQ", 0, index, row)
            digest = hashlib.blake2b(counter, digest_size=8, key=key, person=b"held-out").digest()
            start = int.from_bytes(digest, "little") % (len(tail) - context)
            windows.append(list(tail[start : start + context + 1]))
    return torch.tensor(windows)


@torch.no_grad()
def _mean_loss(logits_of, windows):
    losses = [F.cross_entropy(logits_of(row[None, :-1])[0], row[1:]) for row in windows]
    return torch.stack(losses).mean().item()


def _document(path):
    """Documents are read without trailing whitespace."""
    return path.read_text().rstrip()


def byte_model_loss(export, run_file, *texts):
    tokens = b"".join(_document(path).encode() + b"\0" for path in texts)
    return _mean_loss(murmura.load_model(export).module, validation_windows(tokens, run_file))


def transformers_loss(export, run_file, *texts):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32).eval()
    tokenizer = AutoTokenizer.from_pretrained(export)
    tokens = []
    for path in texts:
        tokens += tokenizer(_document(path), add_special_tokens=False).input_ids
        tokens.append(tokenizer.eos_token_id)
    return _mean_loss(lambda x: model(x).logits, validation_windows(tokens, run_file))
