"""Recompute a run's validation loss from an export.

Neither the product's sampler nor its loss is used: the sequences follow "Validation loss" in
swarm/inputs/data/corpus/README.md, and Hugging Face exports are loaded by `transformers` and `peft` alone.
"""

import csv
import hashlib
import itertools
import struct
import tomllib

import torch
import torch.nn.functional as F

import murmura


def byte_model_loss(export, run_file, *texts):
    run = tomllib.loads(run_file.read_text())
    documents = [_document(path).encode() + b"\0" for path in texts]
    if run["data"].get("kind") == "examples":
        windows = _ring_windows(documents, run)
    else:
        windows = _tail_windows(b"".join(documents), run)
    return _mean_loss(murmura.load_model(export).module, [(list(row), 1) for row in windows])


def transformers_loss(export, run_file, *texts):
    """For plain text and a tokenizer that adds no BOS token."""
    run, (logits_of, tokenizer) = tomllib.loads(run_file.read_text()), _load(export)
    documents = [[*tokenizer.encode(_document(path)), tokenizer.eos_token_id] for path in texts]
    pieces = _pieces(documents, run["model"]["context"])
    chosen = _validation({struct.pack(f"<{len(row)}i", *row): row for row in pieces}, run)
    return _mean_loss(logits_of, [(row, 1) for row in chosen[: _samples(run)]])


def answer_loss(export, run_file, faq):
    """For a CSV file of questions and answers."""
    run, (logits_of, tokenizer) = tomllib.loads(run_file.read_text()), _load(export)
    sequences = {}
    for row in csv.DictReader(faq.read_text().splitlines()):
        if not row["answer"]:
            continue
        question = {"role": "user", "content": row["question"]}
        answer = {"role": "assistant", "content": row["answer"]}
        prompt = tokenizer.apply_chat_template([question], add_generation_prompt=True).input_ids
        tokens = tokenizer.apply_chat_template([question, answer]).input_ids
        end = tokens.index(tokenizer.eos_token_id, len(prompt)) + 1
        content = f"{row['question']}\0{row['answer']}".encode().lower()
        sequences[content] = (tokens[:end], len(prompt))
    return _mean_loss(logits_of, _validation(sequences, run)[: _samples(run)])


def _key(content):
    return struct.unpack_from("<q", hashlib.sha256(content).digest())[0]


def _shuffled(items, label):
    words = struct.unpack(
        f"<{len(items)}Q", hashlib.shake_128(label.encode()).digest(8 * len(items))
    )
    return [item for _, item in sorted(zip(words, items, strict=True))]


def _pieces(documents, length_max):
    for document in documents:
        count = -(-len(document) // length_max)
        cuts = [len(document) * index // count for index in range(count + 1)]
        yield from (document[start:end] for start, end in itertools.pairwise(cuts))


def _validation(sequences, run):
    """Sample the validation split from a mapping of hashed content to sequence."""
    seed, share = run.get("seed", 0), run["data"].get("held_out", 0.05)
    if (split := run["data"].get("split")) is not None:
        factor = _key(f"{split.get('seed', 0)}:split".encode()) | 1
        chosen = [
            c for c in sorted(sequences, key=_key) if _key(c) * factor % 2**64 < share * 2**64
        ]
    else:
        count = max(1, round(share * len(sequences)))
        chosen = _shuffled(sorted(sequences, key=_key), f"{seed}:split")[:count]
    return [sequences[content] for content in _shuffled(chosen, f"{seed}:validation")]


def _samples(run):
    return run["training"].get("evaluation_samples", 16)


def _batches(run):
    """Return the number and the size of the validation batches."""
    size = run["training"]["batch"] // run.get("pipeline", {}).get("microbatches", 1)
    return -(-_samples(run) // size), size


def _ring_windows(documents, run):
    context, (batches, size) = run["model"]["context"], _batches(run)
    usual = min(2048, sum(map(len, documents)) // 200)
    pieces = _pieces(
        documents, max(context, run["data"].get("split", {}).get("passage_bytes", usual))
    )
    ring = b"".join(_validation({piece: piece for piece in pieces}, run))
    starts = (
        _key(label.encode()) + index * context
        for label in map("validation:{}".format, itertools.count())
        for index in _shuffled(range(max(1, len(ring) // context)), label)
    )
    for start in itertools.islice(starts, batches * size):
        yield [ring[(start + offset) % len(ring)] for offset in range(context + 1)]


def _tail_windows(tokens, run):
    context, (batches, size) = run["model"]["context"], _batches(run)
    tail = tokens[len(tokens) - int(len(tokens) * run["data"].get("held_out", 0.05)) :]
    key = run.get("seed", 0).to_bytes(8, "little")
    for index in range(batches):
        for row in range(size):
            counter = struct.pack("<QQQ", 0, index, row)
            digest = hashlib.blake2b(counter, digest_size=8, key=key, person=b"held-out").digest()
            start = int.from_bytes(digest, "little") % (len(tail) - context)
            yield tail[start : start + context + 1]


@torch.no_grad()
def _mean_loss(logits_of, sequences):
    """Average over all learned tokens, given pairs of tokens and the first learned position."""
    losses = []
    for tokens, first in sequences:
        logits = logits_of(torch.tensor([tokens[:-1]]))[0, first - 1 :]
        losses.append(F.cross_entropy(logits, torch.tensor(tokens[first:]), reduction="none"))
    return torch.cat(losses).mean().item()


def _document(path):
    """Documents are read without trailing whitespace."""
    return path.read_text().rstrip()


def _load(export):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32).eval()
    return lambda x: model(x).logits, AutoTokenizer.from_pretrained(export)
