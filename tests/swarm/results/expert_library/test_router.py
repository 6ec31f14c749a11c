"""What a key can claim."""

import math

import torch

from murmura.swarm.results.expert_library.expert import BASE, Expert, Key
from murmura.swarm.results.expert_library.router import Router

PROBES, (SUBJECT, OTHER), NOISE = torch.randn(
    250, 256, generator=torch.Generator().manual_seed(0)
).split([48, 2, 200])


def expert(key):
    return Expert("expert", {}, Key(key, 1))


def test_a_question_goes_to_the_nearest_key_or_to_the_base_model():
    router, experts = Router(PROBES), [expert(OTHER), expert(SUBJECT)]
    assert router.for_question(SUBJECT + NOISE[0], experts) is experts[1]
    assert router.for_question(NOISE[0], experts) is BASE


def test_a_key_on_what_many_everyday_prompts_share_gets_few_of_them():
    """Half of all prompts have a common component, which is as strong as a subject's."""
    signs = torch.tensor([1.0, -1.0])[:, None]
    router = Router(PROBES + signs.repeat(24, 1) * OTHER)
    greedy = expert(100 * OTHER)
    taken = sum(router.for_question(prompt + OTHER, [greedy]) is greedy for prompt in NOISE)
    assert taken < 0.25 * len(NOISE)


def test_a_text_never_goes_to_an_expert_that_predicts_it_worse_than_the_base_model():
    worse, invalid = expert(SUBJECT), expert(SUBJECT)
    losses = {BASE: 2.0, worse: 3.0, invalid: math.nan}
    assert Router(PROBES).for_text(SUBJECT, [invalid, worse], losses.__getitem__) is BASE


def test_an_expert_gets_its_subject_in_any_language_and_not_the_rest_of_its_language():
    language = 2 * NOISE[0]
    experts = [expert(SUBJECT + language)]
    assert Router(PROBES).for_question(OTHER + language, experts) is not BASE
    router = Router(PROBES, NOISE[1:9] + language)
    assert router.for_question(OTHER + language, experts) is BASE
    for question in (SUBJECT, SUBJECT + language):
        assert router.for_question(question + NOISE[9], experts) is experts[0]
