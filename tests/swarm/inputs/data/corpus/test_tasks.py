"""What a run stores about its task decides its split and its score."""

import json
from dataclasses import replace

import pytest

from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run.own_files import with_own_files, with_stored_files
from murmura.protocols.run import run_from_canonical_bytes_untrusted
from murmura.swarm.inputs.kinds.opening import open_rows
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.training.answers.marking import kind_of
from murmura.swarm.training.answers.matching import judge_labels
from murmura.swarm.training.answers.questions import questions_in
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_folder(tmp_path_factory.mktemp("model"))


def ranked(prompts, answers=range(3)):
    return [
        {"prompt": f"Shelf {n}?", "chosen": f"{a} bells", "rejected": "Dust"}
        for n in prompts
        for a in answers
    ]


def prompts_of(run):
    corpus = open_rows(run)
    return [
        [tuple(token for token in corpus.read(row) if token < 0) for row in split]
        for split in (corpus.training, corpus.validation)
    ]


@pytest.mark.parametrize("options", [{}, {"teach": "skill"}, {"own_data": True}])
def test_rows_with_one_prompt_stay_in_one_split(tmp_path, model, options):
    run = new(write_rows(tmp_path / "rows.jsonl", ranked(range(30))), model, **options)
    taught, held_out = prompts_of(run)
    assert (len(taught), len(held_out)) == (81, 9)
    assert set(taught).isdisjoint(held_out)


def test_a_given_split_loses_its_trained_prompts_except_in_a_stored_run(tmp_path, model):
    write_rows(tmp_path / "train.jsonl", ranked(range(12)))
    write_rows(tmp_path / "test.jsonl", ranked(range(10, 15), [7]))
    run = new(tmp_path, model)
    stored = replace(run, data=replace(run.data, split=replace(run.data.split, by_prompt=False)))
    assert [len(open_rows(each).validation) for each in (run, stored)] == [3, 5]
    assert b"by_prompt" not in stored.canonical_bytes()


def test_answers_to_a_single_prompt_are_still_held_out(tmp_path, model):
    run = new(write_rows(tmp_path / "rows.jsonl", ranked([0], range(40))), model)
    assert len(open_rows(run).validation) == 4


def test_a_list_of_labels_is_scored_whole(tmp_path, model):
    rows = [{"text": row["question"], "labels": ["late", "torn"]} for row in faq(12)]
    run = new(write_rows(tmp_path / "rows.jsonl", rows), model)
    corpus, tokenizer = open_rows(run), load_tokenizer(model).backend_tokenizer
    (question,) = questions_in(corpus, corpus.validation, tokenizer, run.data.chat)
    assert kind_of([question]) == "labels"
    replies = ["late, torn", "torn,late", "late", "late, torn, wet"]
    assert list(map(question.judge, replies)) == ["right", "right", "wrong", "wrong"]
    assert judge_labels("O, PER, O", "PER, O, O") == "wrong"


def test_a_member_keeps_the_reader_with_which_it_began(tmp_path, model):
    path = tmp_path / "faq.tsv"
    path.write_text('q\ta\nWho?\t"Ann\nWhy?\tSo\nSize?\t27"\n')
    run, config = new(path, model, own_data=True), NodeConfig(data=str(path))
    run = run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id)
    run = replace(run, model=replace(run.model, folder=str(model)))
    for _ in range(2):
        assert len(open_rows(with_own_files(run, config, tmp_path)).training) == 3
    (tmp_path / "own-files.json").write_text(json.dumps({"pattern": str(path)}))
    for resumed in (with_own_files(run, config, tmp_path), with_stored_files(run, tmp_path)):
        assert (len(open_rows(resumed).training), resumed.run_id) == (1, run.run_id)
