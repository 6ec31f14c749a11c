"""A mixture of experts from scratch: two `moe` hosts against one daemon."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import torch
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from benchmarks.job.ours import run_job

_VOCABULARY: Final = 2048
_CONTEXT: Final = 256
_TEST_SHARE: Final = 0.05
_TEST_ROWS: Final = 48
_END: Final = "<|endoftext|>"


def figures(folder: Path, text: str) -> dict[str, float]:
    """The end of the text is the test set."""
    split = int(len(text) * (1 - _TEST_SHARE))
    training = folder / "text.txt"
    training.write_text(text[:split], "utf-8")
    tokenizer = _write_tokenizer(folder / "tokenizer", training)
    options = f"--size 30M --moe 16 --context {_CONTEXT} --tokens 60k".split()
    arguments = (str(training), *options, "--tokenizer", str(tokenizer))
    alone = run_job(folder / "whole", 1, arguments)
    hosts = run_job(folder / "moe", 2, (*arguments, "--mode", "moe"))
    alone_loss, hosts_loss = (_text_loss(job.export, text[split:]) for job in (alone, hosts))
    return {
        "moe_speed_to_one_daemon": alone.seconds / hosts.seconds,
        "moe_loss_ratio": hosts_loss / alone_loss,
        **alone.figures("whole_mixture"),
        "whole_mixture_test_loss": alone_loss,
        **hosts.figures("moe"),
        "moe_test_loss": hosts_loss,
    }


def _write_tokenizer(folder: Path, text: Path) -> Path:
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train(str(text), _VOCABULARY, show_progress=False, special_tokens=[_END])
    file = str(folder.with_suffix(".json"))
    tokenizer.save(file)
    PreTrainedTokenizerFast(tokenizer_file=file, eos_token=_END).save_pretrained(folder)
    return folder


@torch.no_grad()
def _text_loss(export: Path, text: str) -> float:
    """Return the mean cross-entropy in nats, with `transformers` alone."""
    tokens = torch.tensor(AutoTokenizer.from_pretrained(export).encode(text))
    rows = tokens.unfold(0, _CONTEXT, _CONTEXT)[:_TEST_ROWS]
    model = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32).eval()
    return float(model(rows, labels=rows, output_router_logits=False).loss)
