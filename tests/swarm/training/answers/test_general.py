import math
import time

import pytest

from murmura.node.commands.evaluation.general import general_report
from murmura.node.commands.evaluation.report import report_lines
from murmura.node.commands.evaluation.scoring import Results, Selection
from murmura.protocols.learning.answers import GeneralScore
from murmura.swarm.inputs.inference.replies import may_reason
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.training.answers.general import general_questions, is_known, sampled_general
from murmura.swarm.training.answers.questions import Question
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.families import write_family

QUESTIONS = [Question([1], "7", 20, n, text=f"Day {n}?", alternatives=("seven",)) for n in range(6)]


def replying(*replies):
    """A model that runs out of time after these."""
    return lambda asked, _: (
        [replies[q.start] for q in asked] if asked[-1].start < len(replies) else None
    )


def score(before, after):
    return sampled_general(QUESTIONS, before=before, after=after, rows=2, seconds=math.inf)


def test_only_whole_words_outside_the_reasoning_count():
    assert is_known(QUESTIONS[0], "A week has **Seven** days, which")
    for reply in ("17", "7.5", "seventy", "<think>7</think>8", ""):
        assert not is_known(QUESTIONS[0], reply), reply


def test_only_questions_that_both_models_have_answered_count():
    assert score(replying(*"777077"), replying(*"70077")) == GeneralScore(4, 3, 2, 2)
    assert score(replying(*"777777"), replying()) is None


def test_a_base_model_that_knows_nothing_is_not_asked_further():
    assert score(replying(*"000000"), replying(*"000000")).asked == 2


def test_eval_shows_the_answers_that_were_lost():
    before, after = (Results(dict(enumerate(replies))) for replies in ("777700", "7\x1b7700"))
    general = general_report(Selection(QUESTIONS, 6, [], 0), before=before, after=after)
    text = "\n".join(report_lines({"run": "a", "answers": {}, "text": {}, "general": general}))
    assert text.startswith("Lost general answer: Day 1?\n  before    7\n")
    assert text.endswith("4 of 6 known (66%)   3 of 6 known (50%)")
    assert (text.count("Lost"), text.count("\x1b")) == (1, 0)


def test_a_short_run_finishes_the_questions_that_it_has_begun_and_asks_no_more():
    def late(asked, deadline_s):
        return ["7"] * len(asked) if deadline_s > began_s + 3 else None

    began_s = time.monotonic()
    assert sampled_general(QUESTIONS, before=late, after=late, rows=16, seconds=0.0).asked == 3


@pytest.mark.slow
@pytest.mark.parametrize("family", ["smollm2", "llama3", "gemma3", "qwen3"])
@pytest.mark.parametrize("system", ["Speak as a clerk.", "Speak as clerk {}."])
def test_the_questions_have_a_system_message_that_the_rows_share(tmp_path, family, system):
    folder = write_family(family, tmp_path / "model")
    rows = [row | {"system": system.format(n)} for n, row in enumerate(faq(6))]
    run = new(write_rows(tmp_path / "faq.jsonl", rows), folder, teach="skill")
    tokenizer = load_tokenizer(folder)
    question, *_ = general_questions(
        tokenizer.backend_tokenizer, run.data.chat, 999, open_text(run)
    )
    assert question.prompt_text.count("Speak as") == ("{}" not in system)


def test_a_model_may_open_its_reasoning_unless_the_prompt_has_closed_it():
    assert may_reason("assistant\n", "<think>".__eq__)
    assert may_reason("assistant", "<|channel|>".__eq__)
    assert not may_reason("assistant\n<think>\n\n</think>\n\n", "<think>".__eq__)
    assert not may_reason("assistant\n", "<s>".__eq__)


@pytest.mark.parametrize(("lost", "asked"), [(0, 3), (1, 20), (32, 9)])
def test_a_drop_is_followed_up_until_it_is_certain_whatever_the_time(lost, asked):
    questions = [Question([1], "7", 20, n) for n in range(32)]
    before, after = replying(*"7" * 32), replying(*"0" * lost, *"7" * 32)
    found = sampled_general(questions, before=before, after=after, rows=20, seconds=0.0)
    assert (found.asked, found.has_fallen) == (asked, lost > 1)


def test_a_model_that_can_open_its_reasoning_gets_the_tokens_to_finish_it(tmp_path):
    def tokens_max():
        return {each.tokens_max for each in general_questions(tokenizer, chat, 999)}

    folder = write_family("smollm2", tmp_path / "model")
    chat = new(write_rows(tmp_path / "faq.jsonl", faq(3)), folder).data.chat
    shared = load_tokenizer(folder).backend_tokenizer
    tokenizer = type(shared).from_str(shared.to_str())
    assert max(tokens_max()) < 50
    tokenizer.add_tokens(["<think>", "</think>"])
    assert min(tokens_max()) >= 500
