"""Three members teach three FAQs. Which expert gets each question?

Routing depends only on the keys, so one pass is enough. `benchmarks.answers` measures the answers.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.answers.faqs import facts_of, write_table
from benchmarks.experts.daemons import BAD, Members
from murmura.swarm.results.expert_library.expert import BASE
from murmura.swarm.results.expert_library.library import Library

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
AT_LEAST: Final = {"routed_correctly": 0.85}
_FAQS: Final = ("trails", "museum", "shop")
_UNRELATED: Final = (
    "Who discovered penicillin?",
    "How do I sharpen a kitchen knife?",
    "Write a limerick about a goat.",
    "good afternoon",
    "What is the square root of 144?",
    "Why do leaves turn red?",
    "Which river flows through Cairo?",
    "Explain what a mortgage is.",
    "My phone battery drains quickly.",
    "Suggest a name for a puppy.",
    "How long does a flight to Tokyo take?",
    "What colour is a flamingo?",
    "When was the telephone invented?",
    "Is swimming good for the back?",
    "How do I undo a git commit?",
    "What should I cook tonight?",
)


def measure(folder: Path, seed: int) -> dict[str, Any]:
    faqs = {name: facts_of(name, seed) for name in _FAQS}
    datasets = {
        name: write_table(folder / f"{name}.csv", [(f.questions[0], f.answer) for f in facts])
        for name, facts in faqs.items()
    }
    facts, owners = zip(*((fact, name) for name in faqs for fact in faqs[name]), strict=True)
    asked = {"taught": [f.questions[0] for f in facts], "reworded": [f.reworded for f in facts]}
    with ExitStack() as stack:
        members = Members(folder / "experts", stack, datasets)
        library = members.found(_FAQS[0], MODEL, "--passes", "1").library("cpu")
        for name in _FAQS[1:]:
            with members.member(name):
                pass
        routes = {kind: _routes(library, questions) for kind, questions in asked.items()}
        unrelated = _routes(library, _UNRELATED)
        members.add_bad_expert()
        taken = {
            kind: _routes(library, questions).count(BAD) / len(questions)
            for kind, questions in (asked | {"unrelated": _UNRELATED}).items()
        }
    right = {kind: sum(map(operator.eq, route, owners)) for kind, route in routes.items()}
    return {
        "routed_correctly": sum(right.values()) / (len(right) * len(facts)),
        "facts": len(facts),
        "routed_to_their_expert": right,
        "sent_to_base": {kind: route.count(BASE.name) for kind, route in routes.items()},
        "unrelated_sent_to_base": unrelated.count(BASE.name) / len(unrelated),
        "taken_by_bad_expert": taken,
    }


def _routes(library: Library, questions: Sequence[str]) -> list[str]:
    return [library.choose((), [question]).name for question in questions]
