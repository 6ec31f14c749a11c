"""Tables of pairs, from their layouts to the tokens of a run."""

import csv
import random
from dataclasses import replace

import pytest

from murmura.node.errors import ConfigError
from murmura.protocols.run.data import LocalFiles
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Passage
from murmura.swarm.inputs.data.examples.pairs import pair_of
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.tasks.settling import with_pairs
from murmura.swarm.inputs.kinds.opening import open_rows
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from testkit.swarm.data.corpus.runs import faq, new, pairs, write_rows


def said(role, text):
    return [{"role": role, "content": text}]


ASK, GOOD, BAD = said("user", "Sky?"), said("assistant", "Blue."), said("assistant", "Red.")
PLAIN = {"prompt": "Sky?", "chosen": "Blue.", "rejected": "Red."}
TRANSCRIPT = "\n\nHuman: Sky?\n\nAssistant: "
LAYOUTS = {
    "standard": PLAIN,
    "conversational": {"prompt": ASK, "chosen": GOOD, "rejected": BAD},
    "implicit prompt": {"chosen": ASK + GOOD, "rejected": ASK + BAD, "score_chosen": 8},
    "repeated prompt": PLAIN
    | {"chosen": ASK + GOOD, "rejected": ASK + BAD, "messages": ASK + GOOD},
    "messages with the answer": PLAIN | {"messages": ASK + GOOD},
    "transcripts": {"chosen": f"{TRANSCRIPT}Blue.", "rejected": f"{TRANSCRIPT}Red."},
    "other names": {"Question": "Sky?", "Chosen Response": "Blue.", "Rejected Response": "Red."},
    "ShareGPT": {
        "conversations": [{"from": "human", "value": "Sky?"}],
        "chosen": {"from": "gpt", "value": "Blue."},
        "rejected": {"from": "gpt", "value": "Red."},
    },
    "OpenAI": {"input": {"messages": ASK}, "preferred_output": GOOD, "non_preferred_output": BAD},
}


def read(path, report=None):
    files = with_pairs(LocalFiles(pattern=str(path)))
    return [record.example for record in read_records(str(path), files, report or DatasetReport())]


def texts(pair):
    return [[message.content for message in side.messages] for side in pair.sides]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_pair(tmp_path, layout):
    (pair,) = read(write_rows(tmp_path / "pairs.jsonl", [LAYOUTS[layout]]))
    assert texts(pair) == [["Sky?", "Blue."], ["Sky?", "Red."]]


def test_messages_in_a_csv_file(tmp_path):
    with (tmp_path / "pairs.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("chosen", "rejected"), (ASK + GOOD, ASK + BAD)])
    assert texts(*read(tmp_path / "pairs.csv")) == [["Sky?", "Blue."], ["Sky?", "Red."]]


def test_shared_turns_are_not_learned(tmp_path):
    row = {"chosen": ASK + BAD + ASK + GOOD, "rejected": ASK + BAD + ASK + BAD}
    (pair,) = read(write_rows(tmp_path / "pairs.jsonl", [row]))
    for side in pair.sides:
        assert [message.masked for message in side.messages] == [False, True, False, False]


def test_plain_texts_lose_nothing_when_their_prompt_is_found():
    rng = random.Random(0)
    for _ in range(500):
        start, *ends = ("".join(rng.choices("ab 天\n", k=rng.randint(1, 9))) for _ in range(3))
        sides = [f"x{start}{end}" for end in ends]
        if len(set(sides)) == 2:
            found = texts(pair_of(*([Passage(side)] for side in sides)))
            assert list(map("".join, found)) == sides
            assert found[0][0] == found[1][0]
            assert all(map(all, found))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"rejected": "Blue."}, "are the same"),
        ({"rejected": None}, "empty answer"),
        ({"rejected": said("user", "Sea?") + BAD}, "different prompts"),
    ],
)
def test_what_is_no_pair_is_left_out_and_reported(tmp_path, change, reason):
    write_rows(tmp_path / "data" / "pairs.jsonl", [PLAIN, PLAIN | change])
    (tmp_path / "data" / "notes.txt").write_text("Some notes.")
    report = DatasetReport()
    assert len(read(tmp_path / "data", report)) == 1
    assert reason in report.omissions()[0]
    assert "notes.txt" in report.omissions()[1]


def learned(run, base):
    corpus = open_rows(run)
    decode = load_tokenizer(base).decode
    return [
        [decode([t for t in side if t >= 0], skip_special_tokens=True) for side in pair]
        for pair in map(corpus.read_pair, corpus.training)
    ]


def test_a_run_learns_both_answers_of_every_row_with_adapters(data, base):
    run = new(data, base, validation=0.0)
    assert (run.training.teach, run.model.lora.rank) == ("preferences", 16)
    assert learned(run, base) == [[row["chosen"], row["rejected"]] for row in pairs(12)]
    with pytest.raises(SchemaError, match=r"needs training\.teach"):
        replace(run, training=replace(run.training, teach="skill"))


def test_texts_get_no_template_and_are_dropped_if_cut_before_they_differ(tmp_path, base, capsys):
    rows = [{"good": f"{s} blue.", "bad": f"{s} black" * 9} for s in ("It is", "It is" * 30)]
    data = write_rows(tmp_path / "texts.jsonl", rows)
    run = new(data, base, answer_column="good", rejected_column="bad", context=24)
    assert run.data.chat.template == "bare"
    ((chosen, rejected),) = learned(run, base)
    assert (chosen, rejected[:6]) == (" blue.", " black")
    assert "1 of 2 rows left out" in capsys.readouterr().err


def test_a_run_that_cannot_use_the_rejected_answers_is_refused(data, base):
    with pytest.raises(ConfigError, match=r"(?s)rejected answers would not be used.*--teach skill"):
        new(data, base, experts=True)
    assert not new(data, base, experts=True, teach="skill").teaches_preferences
    with pytest.raises(ConfigError, match="cannot learn from preference pairs"):
        new(data, base, experts=True, teach="preferences")


def test_members_bring_their_own_pairs_in_any_layout(data, base, tmp_path):
    run = new(data, base, own_data=True)
    run = replace(run, data=replace(run.data, columns=None))
    rows = [LAYOUTS["other names"] | {"Question": f"Sky {n}?"} for n in range(12)]
    assert open_rows(run, path=str(write_rows(tmp_path / "own.jsonl", rows))).has_pairs
    with pytest.raises(DataError, match="needs the columns 'chosen' and 'rejected'"):
        open_rows(run, path=str(write_rows(tmp_path / "faq.jsonl", faq(12))))
