import random
from dataclasses import replace

import pytest

from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.training.rehearsal.variation import generic_openings, varied_examples, vary
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.families import FAMILIES, write_family
from tests.swarm.training.rehearsal.runs import rehearsing

POSITIONS = range(60)


def rows_of(run):
    text = open_text(run)
    return [each.training_rows(POSITIONS, 0) for each in (text, varied_examples(run, text))]


@pytest.mark.parametrize("question", ["is A not above B", "wo liegt Köln", "东京在哪里", "x"])
def test_a_question_keeps_all_its_words_in_cyclic_order(question):
    for seed in range(200):
        varied = vary(f"{question}?", [["#", "#"]], random.Random(seed))
        own = " ".join(varied.rstrip("?.").replace("#", "").split())
        assert varied.startswith("# ")
        assert len(own) == len(question)
        assert own in f"{question} {question}"


def test_the_variations_of_stored_runs_never_change():
    rng = random.Random("pinned")
    assert [vary("Bus to the Mill Trail?", generic_openings(), rng) for _ in range(4)] == [
        "Which company makes Trail bus to the Mill.",
        "Who bus is to the Mill Trail",
        "Which company to the Mill Trail is bus?",
        "Can ostriches Mill Trail bus to the",
    ]


@pytest.mark.parametrize(
    "family",
    [pytest.param(name, marks=[pytest.mark.slow] * (name != "smollm2")) for name in FAMILIES],
)
def test_the_template_the_instruction_and_the_answer_stay(tmp_path, family):
    rows = [row | {"question": f"Be brief.\n{row['question']}"} for row in faq(8)]
    model = write_family(family, tmp_path / "model")
    run = new(write_rows(tmp_path / "faq.jsonl", rows), model, rank=2)
    decode = load_tokenizer(model).decode
    changed = [(row, varied) for row, varied in zip(*rows_of(run), strict=True) if row != varied]
    assert 15 <= len(changed) <= 45
    for row, varied in changed:
        assert len(varied) <= run.example_tokens_max
        assert [t for t in varied if t >= 0] == [t for t in row if t >= 0]
        before, after = (decode([max(t, ~t) for t in each]) for each in (row, varied))
        assert after.startswith(before.partition("What is on")[0])
        assert after.endswith(before.rpartition("?")[2])


def test_a_row_depends_only_on_its_position(run_with):
    run = run_with(rank=2)
    other_member = varied_examples(run, open_text(run))
    assert other_member.training_rows(POSITIONS[::-2], 0) == rows_of(run)[1][::-2]


def test_a_row_never_outgrows_the_positions_of_the_model(tmp_path, run_with):
    positions = run_with(rank=2).model.context
    model = write_family("smollm2", tmp_path / "model", max_position_embeddings=positions)
    run = new(write_rows(tmp_path / "faq.jsonl", faq(8)), model, rank=2)
    assert max(map(len, rows_of(run_with(rank=2))[1])) > positions
    assert max(map(len, rows_of(run)[1])) == positions


def test_skills_and_stored_runs_keep_their_rows_and_ids(run_with):
    facts = run_with(rank=2)
    stored = rehearsing(facts, replace(facts.training.rehearsal, varied=0.0))
    for run in (stored, run_with(rank=2, teach="skill", rehearse=True)):
        assert varied_examples(run, open_text(run)) is None
        assert b"varied" not in run.canonical_bytes()
