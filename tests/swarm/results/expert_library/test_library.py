"""Routing among trained experts, and merging them."""

import pytest
import torch

from murmura.swarm.results.expert_library.expert import BASE, Key
from murmura.swarm.results.expert_library.merging import merge, merge_helpful, merge_nearest
from testkit.swarm.expert_library.library import Members, rows_of


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    return Members(tmp_path_factory.mktemp("model"))


def chosen(library, subject):
    return {library.choose(row[:8]).name for row in rows_of(subject).tolist()}


def test_texts_reach_their_expert_although_noise_has_the_same_key(members):
    first, second = members.expert(0), members.expert(1)
    library = members.library(members.noise(first.key), first, second)
    assert [chosen(library, subject) for subject in (0, 1)] == [{first.name}, {second.name}]


def test_sessions_of_different_experts_can_interleave(members):
    library = members.library(members.expert(0), members.expert(1))
    prompt, other = rows_of(0)[0].tolist(), rows_of(1)[0].tolist()
    alone, interrupted = library.open_session(), library.open_session()
    alone.feed(prompt)
    expected = alone.feed([40])
    interrupted.feed(prompt)
    library.open_session().feed(other)
    assert torch.equal(interrupted.feed([40]), expected)


@pytest.mark.slow
def test_a_personal_merge_finds_the_members_with_alike_data_and_beats_even_weights(members):
    experts = [members.expert(subject, member) for subject in (0, 1) for member in (0, 1)]
    even = merge(merge(*experts[:2], 0.5), merge(*experts[2:], 0.5), 0.5)
    for subject in (0, 1):
        own, test = rows_of(subject, seed=8), rows_of(subject, 32, seed=9)
        merged = merge_helpful(experts, lambda expert, own=own: members.loss(expert, own))
        assert {name[0] for name in merged.name.split("+")} == {str(subject)}
        assert members.loss(merged, test) < members.loss(even, test)


def test_a_personal_merge_of_harmful_experts_is_the_base_model(members):
    expert = members.expert(0)
    assert merge_helpful([expert], lambda each: float(each is not BASE)) is BASE


@pytest.mark.slow
def test_eight_experts_on_four_subjects_become_four_at_little_loss(members):
    experts = [members.expert(subject, member) for member in (0, 1) for subject in range(4)]
    merged = merge_nearest(experts, 4)
    assert [expert.name for expert in merged] == [f"{s}-0+{s}-1" for s in range(4)]

    def loss(library):
        rows = torch.cat([rows_of(subject, seed=9) for subject in range(4)])
        return sum(members.loss(library.choose(row[:8].tolist()), row[None]) for row in rows)

    assert loss(members.library(*merged)) <= 1.03 * loss(members.library(*experts))


def test_merged_keys_equal_the_key_of_all_prompts():
    features = torch.randn(10, 4)
    merged = Key.of(features[:3]) + Key.of(features[3:])
    torch.testing.assert_close((merged.mean, merged.prompts), (features.mean(0), 10))
