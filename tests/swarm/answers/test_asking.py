"""Questions from a corpus, their answers in batches, and the sample that a run takes."""

import itertools
import math
import threading
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import trio

from murmura.protocols.answers import Score
from murmura.protocols.staged_inference.route import GenerationError
from murmura.swarm.answers import asking, sampled
from murmura.swarm.answers.asking import ask_in_turn, ask_together, batches_of
from murmura.swarm.answers.questions import Question, conversations, questions_in, reply_text
from murmura.swarm.huggingface.codec import TokenCodec
from murmura.swarm.huggingface.network import build_whole
from murmura.swarm.huggingface.text_model import writer_of
from murmura.swarm.inference.replies import with_markers
from murmura.swarm.kinds.opening import open_text
from murmura.swarm.staged_inference.asking import ask_stages
from murmura.swarm.tokenizers.loading import load_tokenizer
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder, transformers


def opened(tmp_path, rows, **config):
    folder = make_folder(tmp_path / "model", max_position_embeddings=256, **config)
    run = new(write_rows(tmp_path / "faq.jsonl", rows), folder, teach="skill")
    return open_text(run), writer_of(build_whole(folder, seed=0).eval(), folder, chat=run.data.chat)


def questions_of(corpus, model):
    return list(questions_in(corpus, conversations(corpus.training), model.tokenizer, model.chat))


def test_a_conversation_is_asked_once_for_its_last_answer(tmp_path):
    turns = zip(["user", "assistant"] * 2, ["One?", "First.", "Two?", "Second."], strict=True)
    row = {"messages": [{"role": role, "content": text} for role, text in turns]}
    corpus, model = opened(tmp_path, [row, row, {"text": "A document is no question."}])
    (question,) = questions_of(corpus, model)
    prompt = model.tokenizer.decode(question.prompt)
    assert question.expected == "Second."
    assert "First." in prompt
    assert "Two?" in prompt
    assert "Second" not in prompt


def test_a_question_knows_its_accepted_answers_and_the_other_labels_also_from_the_cache(tmp_path):
    answers = (["spam", "junk"], ["not spam"])
    rows = [{"question": f"Mail {n}?", "answer": answers[n % 2]} for n in range(8)]
    _, model = opened(tmp_path, rows)
    run = new(tmp_path / "faq.jsonl", model.folder, teach="facts")
    open_text(run, kept_in=tmp_path)
    (tmp_path / "faq.jsonl").unlink()
    question = questions_of(open_text(run, kept_in=tmp_path), model)[0]
    verdicts = map(question.judge, ("spam", "junk", "not spam", "hardly spam"))
    assert list(verdicts) == ["right", "right", "wrong", "undecided"]


def test_markers_of_reasoning_survive_decoding_although_they_are_special(tmp_path):
    tokenizer = load_tokenizer(make_folder(tmp_path / "model")).backend_tokenizer
    tokenizer = type(tokenizer).from_str(tokenizer.to_str())
    tokenizer.add_special_tokens(["[THINK]", "[/THINK]"])
    tokens = tokenizer.encode("[THINK]Ghent?[/THINK]Porto").ids
    reply = reply_text(with_markers(TokenCodec(tokenizer, 0)), tokens)
    assert [Question([0], city, 9, 0).judge(reply) for city in ("Porto", "Ghent")] == [
        "right",
        "wrong",
    ]


@pytest.mark.parametrize("penalty", [1.0, 1.3])
def test_a_batch_answers_as_transformers_does_row_by_row(tmp_path, penalty):
    rows = [row | {"question": "And then? " * n + row["question"]} for n, row in enumerate(faq(3))]
    corpus, model = opened(tmp_path, rows, initializer_range=0.3)
    folder = model.folder
    transformers.GenerationConfig(eos_token_id=2, repetition_penalty=penalty).save_pretrained(
        folder
    )
    model = writer_of(model.module, folder, chat=model.chat)
    questions = [
        Question(q.prompt, "", 6 + n, n) for n, q in enumerate(questions_of(corpus, model))
    ]
    theirs, expected = transformers.AutoModelForCausalLM.from_pretrained(folder), []
    for question in questions:
        x = torch.tensor([question.prompt])
        output = theirs.generate(x, do_sample=False, max_new_tokens=question.tokens_max)
        expected.append(model.tokenizer.decode(output[0, x.size(1) :].tolist()))
    assert len(set(expected)) == 3
    assert ask_together(model, questions) == expected
    assert ask_in_turn(model.language_model(), questions, math.inf) == expected
    assert ask_together(model, questions, deadline_s=0.0) is None
    assert ask_in_turn(model.language_model(), questions, 0.0) is None
    staged = partial(trio.run, trio.to_thread.run_sync, ask_stages, model.language_model())
    assert staged(questions, math.inf) == expected
    for ask in staged, partial(asking.reply_together, model):
        with mock.patch.object(asking, "time", monotonic=partial(next, itertools.count(1))):
            assert ask(questions, 6.5) == [*expected[:2], None], "the seventh token is the last"


def test_stages_without_room_for_all_rows_answer_in_turn(tmp_path):
    model = opened(tmp_path, faq(3))[1].language_model()
    room = threading.Lock()

    def open_session():
        if not room.acquire(blocking=False):
            raise GenerationError("no room", busy=True)
        logits = torch.arange(float(model.vocabulary))
        return SimpleNamespace(step=0, feed=lambda tokens: logits, close=room.release)

    arguments = replace(model, open_session=open_session), [Question([5], "", 3, 0)] * 3, math.inf
    assert trio.run(trio.to_thread.run_sync, ask_stages, *arguments) == ask_in_turn(*arguments)


def test_long_rows_get_smaller_batches():
    questions = [Question([0] * length, "a", 64, n) for n, length in enumerate([9000, *[10] * 20])]
    assert [len(batch) for batch in batches_of(questions)] == [16, 4, 1]


@pytest.fixture
def score(tmp_path, monkeypatch):
    """Scores a model that takes a second per row, and knows only the taught rows."""
    corpus, model = opened(tmp_path, faq(60))
    clock, taught = [0.0], set(corpus.training["start"])
    monkeypatch.setattr(sampled, "time", type("Time", (), {"monotonic": lambda: clock[0]}))

    def ask(questions, deadline_s):
        clock[0] = min(clock[0] + len(questions), deadline_s)
        answers = [q.expected if q.start in taught else "no" for q in questions]
        return None if clock[0] >= deadline_s else answers

    score = partial(sampled.sampled_answers, corpus, model.tokenizer, model.chat, ask, step=7)
    return lambda training_s: (score(deadline_s=sampled.deadline_after(training_s)), clock[0])


def test_a_long_run_asks_every_row_of_a_small_table(score):
    answers, _ = score(10_000)
    assert (answers.taught, answers.held_out) == (Score(54, 54, 54), Score(6, 0, 6))


def test_the_sample_takes_at_most_three_percent_and_covers_both_splits(score):
    answers, seconds = score(300)
    assert 6 <= seconds <= 9
    assert answers.taught.right == answers.taught.asked >= 3
    assert (answers.held_out.right, answers.held_out.asked >= 3) == (0, True)


def test_one_batch_of_long_answers_is_mostly_held_out_and_outlasts_an_endless_one(tmp_path):
    rows = [{"question": f"{n}?", "answer": f"{'and so on ' * 18}{n}"} for n in range(60)]
    corpus, model = opened(tmp_path, rows)
    taught = set(corpus.training["start"])

    def ask(questions, deadline_s):
        return [None if question.start in taught else question.expected for question in questions]

    answers = sampled.sampled_answers(
        corpus, model.tokenizer, model.chat, ask, step=7, deadline_s=math.inf, batch_rows=4
    )
    assert (answers.held_out.asked, answers.held_out.right) == (3, 3)
    assert (answers.taught.asked, answers.taught.undecided) == (1, 1)


def test_without_time_for_a_row_there_is_no_score(score):
    assert score(1)[0] is None


@pytest.mark.parametrize(("expected", "tokens"), [(0, 51), (40, 51), (100, 4)])
def test_answers_that_cannot_end_in_time_are_given_up_early(monkeypatch, expected, tokens):
    clock = itertools.count(11)  # the prompt takes ten seconds, and a token one
    monkeypatch.setattr(asking, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    pace = asking.Pace(expected, deadline_s=60)
    assert next(count for count in itertools.count(1) if pace.advance()) == tokens
