"""Compare the recipe from scratch with the defaults of commit 54ddfb10, on the same rows."""

from __future__ import annotations

import json
import math
import sysconfig
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Final

from tokenizers import ByteLevelBPETokenizer
from transformers import PreTrainedTokenizerFast

from murmura.node.commands.create.architecture import Llama
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from murmura.protocols.run import AdamWSpec, RunSpec, run_from_plain
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

_VOCABULARY: Final = 1024
"""With SmolLM2's 49,152 tokens, a model this small would be nearly all embedding."""
_CONTEXT: Final = 512
_EARLIER_BATCH: Final = 8
_DOCUMENT_CHARACTERS: Final = 4000
_SHARDS: Final = 4
_TEXT_BYTES: Final = 12 << 20


def write_inputs(folder: Path, data: Path | None) -> None:
    """Write shards of a text, by default Python's standard library, and a tokenizer for it."""
    library = Path(sysconfig.get_path("stdlib"))
    sources = (path for path in sorted(library.rglob("*.py")) if "site-packages" not in path.parts)
    text = ""
    for path in [data] if data else sources:
        if len(text := text + path.read_text("utf-8", "replace")) > _TEXT_BYTES:
            break
    starts = range(0, len(text), _DOCUMENT_CHARACTERS)
    documents = [text[start : start + _DOCUMENT_CHARACTERS] for start in starts]
    (folder / "text").mkdir(parents=True)
    for index in range(_SHARDS):
        lines = (json.dumps({"text": document}) + "\n" for document in documents[index::_SHARDS])
        (folder / "text" / f"{index}.jsonl").write_text("".join(lines))
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        documents, vocab_size=_VOCABULARY, special_tokens=["</s>"], show_progress=False
    )
    fast = PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="</s>")
    fast.save_pretrained(folder / "model")


def compare(folder: Path, *, width: int, tokens: int, seed: int) -> dict[str, float]:
    """Train with the earlier defaults on `tokens`, and with the recipe on a half and a quarter."""
    model = Llama(vocabulary=_VOCABULARY, tied=True, width=width, layers=2, hidden=3 * width)
    config = model.config(context=_CONTEXT, bos=None, eos=0)
    (folder / "model" / "config.json").write_text(json.dumps(config))
    earlier = _final_loss(_with_earlier_defaults(_new_run(folder, tokens, seed), tokens))
    half, quarter = (_final_loss(_new_run(folder, tokens // part, seed)) for part in (2, 4))
    return {
        "earlier_loss": earlier,
        "loss_at_half": half,
        "loss_at_quarter": quarter,
        "speedup": speedup(earlier, half, quarter),
    }


def speedup(earlier: float, half: float, quarter: float) -> float:
    """Interpolate the loss in the logarithm of the tokens. Beyond 4 this returns 4, a lower bound."""
    if quarter <= earlier:
        return 4.0
    return 2 * math.pow(2, (earlier - half) / (quarter - half)) if half < quarter else 0.0


def _new_run(folder: Path, tokens: int, seed: int) -> RunSpec:
    choices = Choices(
        name="recipe", model=str(folder / "model"), shards=True, context=_CONTEXT, tokens=tokens
    )
    text = create_run_file(str(folder / "text"), choices, lambda line: None)
    run = run_from_plain(tomllib.loads(text))
    samples = getattr(run.data, "held_out_sequences", 0)
    return replace(run, seed=seed, training=replace(run.training, evaluation_samples=samples))


def _with_earlier_defaults(run: RunSpec, tokens: int) -> RunSpec:
    steps = math.ceil(tokens / (_EARLIER_BATCH * _CONTEXT))
    return replace(
        run,
        training=replace(run.training, batch=_EARLIER_BATCH, steps=steps),
        optimizer=AdamWSpec(
            lr=1e-3, lr_min=0.0, schedule="wsd", warmup_steps=min(100, steps // 10)
        ),
    )


def _final_loss(run: RunSpec) -> float:
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    for _ in range(run.training.steps):
        learner.train_batch()
    return learner.evaluate().loss
