"""How many tokens one trip through three real stages yields with `--draft`."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

from benchmarks.generate.answers import Baseline
from benchmarks.generate.daemons import STAGES, WAIT_S, finished_run, run_file, stages_at
from murmura.node.commands.results.draft import with_draft
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.huggingface.language_model import template_renderer
from murmura.swarm.inputs.inference.completion import Completion, chat_prompt
from murmura.swarm.inputs.inference.drafting import DraftedSession
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.inputs.inference.sampling import Sampling

_TOKENS: Final = 44
_QUESTIONS: Final = (
    "Why is the sky blue? Explain in detail.",
    "Write a short story about a lighthouse keeper.",
    "Give me five tips for a job interview.",
    "What caused the First World War?",
    "Write a Python function that merges two sorted lists.",
    "Write a SQL query for the three customers with the most orders, and explain it.",
    "A box has 12 pens. I buy 7 boxes and lose 15 pens. How many remain? Show the steps.",
    "Write a polite email that asks my landlord to repair the heating.",
)


def measure_drafts(folder: Path, large: Path, small: Path, threads: int) -> dict[str, Any]:
    folder.mkdir()
    run = run_file(folder, large, rank=1, base_bits=32)
    export = folder / "export"
    with finished_run(folder, run, range(STAGES), threads) as (client, _):
        client.ask("export", timeout_s=WAIT_S, path=str(export), dtype="float32")
        source = with_draft(stages_at(client).source(), lambda: small, "cpu", lambda note: None)
        model = replace(source.model, render=template_renderer(large))
        answers, trips = zip(*(_answer(model, question) for question in _QUESTIONS), strict=True)
    baseline = Baseline(export)
    tokens = sum(len(answer.tokens) for answer in answers)
    return {
        "tokens_per_trip": round(tokens / sum(trips), 2),
        "tokens": tokens,
        "greedy_tokens_differing": sum(baseline.differing(a.prompt, a.tokens) for a in answers),
    }


def _answer(model: LanguageModel, question: str) -> tuple[Completion, int]:
    """The trips include that of the prompt."""
    session = cast("DraftedSession", model.open_session())
    model = replace(model, open_session=lambda: session)
    prompt = chat_prompt(model, [Message("user", question)])
    answer = Completion(model, prompt, Sampling(temperature=0.0), max_tokens=_TOKENS)
    print(repr("".join(answer)), f"in {session.trips} trips", file=sys.stderr)
    return answer, session.trips
