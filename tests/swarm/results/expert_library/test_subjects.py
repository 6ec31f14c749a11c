"""A question is routed by its subject. The model is random, so a subject is a set of letters."""

import pytest
import torch
import torch.nn.functional as F

from murmura.swarm.results.expert_library.expert import BASE, Expert, Key
from murmura.swarm.results.expert_library.features import features_of, router_of, tokens_of
from murmura.swarm.results.expert_library.keys import questions_key
from testkit.swarm.expert_library.library import Members

RULES = "Answer the visitor politely. Do not invent anything that you were not told. " * 3


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    return Members(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def router(members):
    return router_of(members.model)


def questions(letters, form="{}"):
    return [form.format(f"{letters * 4}{n}?") for n in range(4)]


@pytest.mark.parametrize("form", [RULES + "\n\n{}", "{} " + RULES, f"{RULES}Q: {{}}\n{RULES}"])
def test_an_instruction_changes_neither_the_key_of_facts_nor_their_expert(members, router, form):
    experts = []
    for name in ("XZ", "JK"):
        bare, key = (
            questions_key(members.model, router, questions(name, each), are_facts=True)
            for each in ("{}", form)
        )
        torch.testing.assert_close(key.mean, bare.mean)
        experts.append(Expert(name, {}, key))
    library = members.library(*experts)
    for expert in experts:
        assert library.choose([], questions(expert.name, form)[:1]) is expert


def test_skills_on_the_same_inputs_are_told_apart_by_their_instructions(members, router):
    asked = {task: questions("XZ", f"{task * 6}: {{}}") for task in ("QV", "JK")}
    keys = {t: questions_key(members.model, router, asked[t], are_facts=False) for t in asked}
    library = members.library(*(Expert(task, {}, key) for task, key in keys.items()))
    assert [library.choose([], each[:1]).name for each in asked.values()] == list(asked)


@torch.no_grad()
def test_a_key_of_an_earlier_release_still_gets_its_long_question(members):
    model, question = members.model, "XZ" * 40 + RULES * 3
    start = tokens_of(model, question)[: min(64, model.context - 1)]
    row = torch.tensor([[model.end, *start]])
    states = model.module.network.base_model(row, output_hidden_states=True).hidden_states[1]
    features = F.normalize(states[:, 1:], dim=-1).mean(1)
    torch.testing.assert_close(features_of(model, [start]), features)
    assert members.library(Expert("old", {}, Key.of(features))).choose([], [question]) is not BASE
