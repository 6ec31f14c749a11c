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

from murmura.protocols.learning.answers import answers_text
from murmura.protocols.staged_inference.route import GenerationError
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.huggingface.network import build_whole
from murmura.swarm.inputs.huggingface.text_model import writer_of
from murmura.swarm.inputs.inference.replies import with_markers
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.results.staged_inference.asking import ask_stages
from murmura.swarm.runtime.planning.watching import long_answer_seconds
from murmura.swarm.training.answers import asking, sampled
from murmura.swarm.training.answers.asking import ask_in_turn, ask_together, batches_of
from murmura.swarm.training.answers.pairs import preference_losses, sampled_pairs
from murmura.swarm.training.answers.questions import (
    Question,
    conversations,
    questions_in,
    reply_text,
)
from murmura.swarm.training.answers.subject import Reading, Subject
from murmura.swarm.training.learner.reading import read_together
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


@pytest.mark.parametrize("penalty", [1.0, 5.0])
def test_one_pass_gives_the_loss_and_the_greedy_answer_of_transformers(tmp_path, penalty):
    corpus, model = opened(tmp_path, faq(3), initializer_range=0.3)
    transformers.GenerationConfig(repetition_penalty=penalty).save_pretrained(model.folder)
    model = writer_of(model.module, model.folder, chat=model.chat)
    theirs, rows, nats = transformers.AutoModelForCausalLM.from_pretrained(model.folder), [], []
    for length, question in enumerate(questions_of(corpus, model), 12):
        x = theirs.generate(torch.tensor([question.prompt]), max_new_tokens=length)
        *answer, last = x[0, len(question.prompt) :].tolist()
        rows += [replace(question, answer=(*answer, token)).row for token in (last, last ^ 1)]
        labels = x.masked_fill(torch.tensor([rows[-1]]) < 0, -100)
        nats.append(theirs(x, labels=labels).loss.item() * (len(answer) + 1))
    with mock.patch.object(
        model.module.network, "forward", wraps=model.module.network.forward
    ) as f:
        readings = read_together(model.module, rows, model.processors)
    assert f.call_count == 1
    assert [reading.is_exact for reading in readings] == [True, False] * 3
    assert [reading.nats for reading in readings[::2]] == pytest.approx(nats, rel=1e-3)


@pytest.fixture
def score(tmp_path, monkeypatch):
    """Scores a model that has learned every row. Returns the seconds too: one per generated answer."""
    clock = [0.0]
    monkeypatch.setattr(sampled, "time", SimpleNamespace(monotonic=lambda: clock[0]))

    def subject(reading, reply, row_s):
        def read(rows):
            clock[0] += row_s * len(rows)
            return [reading] * len(rows)

        def ask(questions, deadline_s):
            clock[0] = min(clock[0] + len(questions), deadline_s)
            return None if clock[0] >= deadline_s else list(map(reply, questions))

        return Subject(read, ask, 20)

    def run(
        answer,
        deadline_s=0.0,
        *,
        held_out=30,
        are_facts=False,
        exact=(False, True),
        row_s=0.0,
        training_s=0.0,
    ):
        rows = [{"question": f"{n}?", "answer": answer(n)} for n in range(80)]
        corpus, model = opened(tmp_path, rows)
        answers = sampled.sampled_answers(
            replace(
                corpus, training=corpus.training[:40], validation=corpus.training[40:][:held_out]
            ),
            model.tokenizer,
            model.chat,
            before=subject(Reading(9.0, exact[0]), lambda question: "999", row_s),
            after=subject(Reading(3.0, exact[1]), lambda question: question.expected, row_s),
            are_facts=are_facts,
            step=7,
            deadline_s=deadline_s,
            long_answers_s=long_answer_seconds(training_s),
        )
        return answers, clock[0]

    return run


def counts(score):
    return score and (score.right_before, score.right, score.asked)


@pytest.mark.parametrize(
    ("options", "taught", "held_out"),
    [
        ({}, None, (0, 20, 20)),
        ({"held_out": 6}, None, (0, 6, 6)),
        ({"held_out": 0}, (0, 20, 20), None),
        ({"held_out": 6, "are_facts": True}, (0, 20, 20), (0, 6, 6)),
        ({"deadline_s": 300}, (0, 40, 40), (0, 30, 30)),
    ],
)
def test_the_rows_that_matter_are_asked_whatever_the_time(score, options, taught, held_out):
    answers, _ = score(str, **options)
    assert (counts(answers.taught), counts(answers.held_out)) == (taught, held_out)


def test_further_rows_take_at_most_three_percent(score):
    answers, seconds = score(str, sampled.deadline_after(1500))
    assert 40 <= seconds <= 45
    assert answers.held_out.asked + answers.taught.asked == seconds


@pytest.mark.parametrize(
    ("answer", "exact", "kind", "right", "generated"),
    [
        (lambda n: "ab"[n % 2], (False, True), "labels", 20, 0),
        (lambda n: "ab"[n % 2], (None, None), "labels", 20, 40),
        ("It is as far as {} of them".format, (False, False), "free-form", 0, 0),
        ("It is as far as that.\n#### {}".format, (False, False), "checkable", 20, 40),
        (str, (False, True), "checkable", 20, 20),
    ],
)
def test_only_answers_that_need_it_are_generated(score, answer, exact, kind, right, generated):
    answers, seconds = score(answer, exact=exact)
    found = answers.held_out
    assert (found.kind, counts(found), seconds) == (kind, (0, right, 20), generated)
    assert found.loss.before == pytest.approx(3 * found.loss.after)
    assert ("loss on 20 held-out rows" in answers_text(answers)) == (kind == "free-form")


def worked_answer(number):
    return f"{'It is as far as that. ' * 4}\n#### {number}"


@pytest.mark.parametrize(
    ("answer", "options", "kind"),
    [
        (worked_answer, {"row_s": 2, "training_s": 250}, "free-form"),
        (worked_answer, {"row_s": 2, "training_s": 36_000}, "checkable"),
        (worked_answer, {"row_s": 0.04, "training_s": 20}, "checkable"),
        (worked_answer, {"row_s": 2, "training_s": 250, "are_facts": True}, "checkable"),
        (str, {"row_s": 2, "training_s": 250}, "checkable"),
    ],
    ids=["short job on a CPU", "long job", "GPU", "facts", "short answers"],
)
def test_long_answers_are_only_read_if_generating_would_prolong_the_job(
    score, answer, options, kind
):
    answers, _ = score(answer, exact=(False, False), **options)
    found = answers.held_out
    assert (found.kind, found.asked, found.right) == (kind, 20, 20 if kind == "checkable" else 0)
    assert found.loss.before == pytest.approx(3 * found.loss.after)


def test_twenty_pairs_are_compared_whatever_the_time():
    corpus = SimpleNamespace(validation=torch.arange(30).numpy(), read_pair=lambda n: ([1], [2]))
    found = sampled_pairs(
        corpus,
        before=lambda rows: [Reading(3 - row[0], None) for row in rows],
        after=lambda rows: [Reading(row[0], None) for row in rows],
        step=7,
        deadline_s=0.0,
    ).pairs
    assert (found.asked, found.won_before, found.won, found.improved) == (20, 0, 20, 20)
    assert preference_losses(0.5, [1, -1], [1, 1]) == pytest.approx([0.6931, 0.3133], abs=1e-4)


@pytest.mark.parametrize(("expected", "tokens"), [(0, 51), (40, 51), (100, 4)])
def test_answers_that_cannot_end_in_time_are_given_up_early(monkeypatch, expected, tokens):
    clock = itertools.count(11)  # the prompt takes ten seconds, and a token one
    monkeypatch.setattr(asking, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    pace = asking.Pace(expected, deadline_s=60)
    assert next(count for count in itertools.count(1) if pace.advance()) == tokens
