"""The general questions of `benchmarks.answers`."""

import itertools

from benchmarks.answers.scoring import GENERAL
from murmura.swarm.training.answers.general import expected_words, is_known
from murmura.swarm.training.answers.questions import Question
from murmura.swarm.training.answers.words import words_of
from murmura.swarm.training.rehearsal.rows import conversations


def test_rehearsal_the_score_and_the_benchmark_share_no_question():
    for one, other in itertools.combinations((conversations(), expected_words(), GENERAL), 2):
        assert not {*map(words_of, one)} & {*map(words_of, other)}


def test_repeating_a_question_does_not_answer_it():
    for text, words in (expected_words() | GENERAL).items():
        assert not any(is_known(Question([1], word, 20, 0), text) for word in words), text
