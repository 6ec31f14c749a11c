"""The traced jobs: models without values, random rows, and the runs that `murmura new` chooses."""

from __future__ import annotations

import io
import json
import math
import random
import tomllib
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.cli import entry
from murmura.node.machine.host.gpu_memory import Reading
from murmura.node.stored.forecast.memory import USABLE_SHARE, Memory
from murmura.protocols.run import RunSpec, run_from_plain
from testkit.catalogue.creating import _hashed
from testkit.catalogue.folders import write_sparse
from testkit.catalogue.models import CATALOGUE
from testkit.devices.costs import Card
from testkit.devices.tracer import patched


@dataclass(frozen=True, slots=True)
class Job:
    model: str
    rows: int
    prompt_tokens: int
    answer_tokens: int
    """Both are means. Without answers, the rows have labels."""
    options: str = ""
    sizes: dict[str, Any] = field(default_factory=dict)
    """Changes to the catalogue's config."""
    has_pairs: bool = False
    only_card: str = ""


_QWEN: Final = "Qwen/Qwen3-1.7B"
_MIXTURE: Final = "Qwen/Qwen3-30B-A3B"
_600M: Final = {"hidden_size": 1024, "intermediate_size": 3072}
_32B: Final = {
    "hidden_size": 5120,
    "intermediate_size": 25600,
    "num_hidden_layers": 64,
    "num_attention_heads": 64,
    "tie_word_embeddings": False,
}
_QLORA: Final = "--lora 16 --base-bits 4"
_STAGES: Final = f"{_QLORA} --stages 3 --upload 20Mbit"
_FOUR_STAGES: Final = f"{_QLORA} --stages 4 --upload 20Mbit"
JOBS: Final = {
    "lora": Job(_QWEN, 5000, 25, 60, "--lora 16", _600M),
    "qlora": Job("meta-llama/Llama-3.1-8B", 10000, 25, 150, _QLORA),
    "full": Job(_QWEN, 5000, 25, 60, "--all-weights", _600M),
    "labels": Job(_QWEN, 20000, 25, 0, "--lora 16", _600M),
    "dpo": Job("meta-llama/Llama-3.2-1B-Instruct", 3000, 100, 200, has_pairs=True),
    "stage": Job(_QWEN, 10000, 25, 150, _STAGES, _32B),
    "stage_dpo": Job(_QWEN, 3000, 25, 150, _STAGES, _32B, has_pairs=True),
    "mixture": Job(_MIXTURE, 10000, 25, 150, _STAGES),
    "streamed_32b": Job(_QWEN, 10000, 25, 150, "", _32B, only_card="3060"),
    "streamed_mixture": Job(_MIXTURE, 10000, 25, 150, only_card="3060"),
    "four_stages_32b": Job(_QWEN, 10000, 25, 150, _FOUR_STAGES, _32B, only_card="3060"),
    "four_stages_mixture": Job(_MIXTURE, 10000, 25, 150, _FOUR_STAGES, only_card="3060"),
    "235b": Job("Qwen/Qwen3-235B-A22B", 10000, 25, 150, "--upload 20Mbit", only_card="3060"),
}
UNHASHED: Final = {"murmura.swarm.inputs.model_files.folder.hashed_file": _hashed}
_TEMPLATE_FILE: Final = "chat_template.jinja"
_TEMPLATE: Final = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_LENGTH_SPREAD: Final = 0.7
"""The standard deviation of a length's logarithm."""


def write_job(job: Job, folder: Path) -> None:
    known = CATALOGUE[job.model]
    checkpoint = replace(
        known, config=known.config | job.sizes, template_file=_TEMPLATE_FILE, stores_tied_head=False
    )
    (write_sparse(checkpoint, folder / "model") / _TEMPLATE_FILE).write_text(_TEMPLATE)
    rng = random.Random(0)
    lines = (json.dumps(_row(job, rng)) + "\n" for _ in range(job.rows))
    (folder / "rows.jsonl").write_text("".join(lines))


def chosen_run(job: Job, card: Card, folder: Path) -> RunSpec:
    """Return what `murmura new` writes on this card's machine. Raises ValueError if it refuses.

    Like `murmura train`, it may add stages.
    """
    reading = {"cuda:0": Reading(int(card.free_gib * 2**30))}
    machine = {
        "murmura.node.machine.host.gpu_memory._first_reading": lambda wanted: reading,
        "murmura.node.stored.forecast.hardware.gpu_products": lambda wanted: [card.name],
        "murmura.node.commands.create.choices.Choices.chooses_stages": True,
        "murmura.node.commands.create.run_file.cores_available": lambda: card.cores,
        "murmura.node.stored.forecast.memory.total_memory_bytes": lambda: card.host_gib << 30,
        "murmura.node.commands.create.model_folder.weights_digest": lambda *_: "0" * 64,
    }
    paths = folder / "rows.jsonl", "--model", folder / "model", "--state-dir", folder / "state"
    text, report = io.StringIO(), io.StringIO()
    with patched(machine | UNHASHED), redirect_stdout(text), redirect_stderr(report):
        if entry.run(["new", *map(str, paths), "--no-owner", *job.options.split()]):
            raise ValueError(" ".join(report.getvalue().split())[-400:])
    return run_from_plain(tomllib.loads(text.getvalue()))


def usable_memory(card: Card) -> Memory:
    """Return what a run may plan to use of this card's machine."""
    return Memory(int(USABLE_SHARE * (card.host_gib << 30)), int(card.free_gib * 2**30))


def _row(job: Job, rng: random.Random) -> dict[str, str]:
    prompt = _text(job.prompt_tokens, rng)
    if not job.answer_tokens:
        return {"text": prompt, "label": rng.choice(["XQ", "ZJ", "KV"])}
    answers = ("chosen", "rejected") if job.has_pairs else ("completion",)
    return {"prompt": prompt} | {name: _text(job.answer_tokens, rng) for name in answers}


def _text(mean: int, rng: random.Random) -> str:
    """Each character is about one token."""
    length = rng.lognormvariate(math.log(mean) - _LENGTH_SPREAD**2 / 2, _LENGTH_SPREAD)
    return "".join(rng.choices("QXZJKV ", k=min(4 * mean, max(4, round(length))))).strip() or "Q"
