"""Tables in the forms in which they are published give the right examples, or advice that does."""

import csv
import hashlib
import io
import json
import random
import re
import shlex
from contextlib import suppress
from dataclasses import replace

import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.examples import reading_options
from murmura.node.commands.create.task import with_task
from murmura.node.errors import ConfigError
from murmura.protocols.run.data import ColumnsSpec, LocalFiles
from murmura.swarm.inputs.data.corpus.source import run_records
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.prepared import line_of
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.examples.splits import TABLES as TABLE_SUFFIXES
from murmura.swarm.inputs.data.examples.splits import suffix_of
from murmura.swarm.inputs.data.tasks import sample
from murmura.swarm.inputs.data.tasks.kinds import TaskKind
from testkit.swarm.data.examples.helpers import jsonl, write

WORDS = "the parcel lamp came late, early broken again with a note from our shop today"
HEADER = ("text", "label")


def sentence(n):
    return " ".join(random.Random(n).sample(WORDS.split(), 7)).capitalize() + "."


def labelled(count):
    return [(sentence(n), ("refund", "praise")[n % 2]) for n in range(count)]


def quoted(rows, **dialect):
    csv.writer(stream := io.StringIO(), **dialect).writerows(rows)
    return stream.getvalue()


def literal(rows, delimiter="\t"):
    return "".join(delimiter.join(map(str, row)) + "\n" for row in rows)


class Reading:
    """What `murmura new` makes of a dataset."""

    def __init__(self, path, **options):
        self.warnings, choices, report = [], Choices(**options), DatasetReport()
        data = reading_options(str(path), choices)
        self.data, self.kind = with_task(data, choices, self.warnings.append, has_weights=True)
        self.records = list(read_records(str(path), self.data, report))
        self.report = "\n".join(report.lines())

    @property
    def rows(self):
        return [tuple(m.content for m in record.example.messages) for record in self.records]


def refusal(path, **options):
    with pytest.raises(ConfigError) as caught:
        Reading(path, **options)
    return str(caught.value)


def advised(message, index=0):
    """Return the options of a command in a message, as a shell passes them on."""
    command = re.findall("`murmura new PATH ([^`]*)`", str(message))[index]
    words = [word.removeprefix("--").split("=", 1) for word in shlex.split(command)]
    options = {key.replace("-", "_"): value for key, value in words}
    return options | {"prompt_column": tuple(v for key, v in words if key == "prompt-column")}


DIALECTS = {
    "comma.csv": quoted,
    "semicolon.csv": lambda rows: quoted(rows, delimiter=";").encode("utf-8-sig"),
    "apostrophes.csv": lambda rows: quoted(rows, quotechar="'"),
    "backslashes.csv": lambda rows: quoted(
        rows, escapechar="\\", doublequote=False, quoting=csv.QUOTE_ALL
    ),
    "pipe.csv": lambda rows: quoted(rows, delimiter="|"),
    "padded.csv": lambda rows: quoted([("Mail", "", ""), *((*row, "") for row in rows)]),
    "quoted.tsv": lambda rows: quoted(rows, delimiter="\t"),
    "all-quoted.tsv": lambda rows: quoted(rows, delimiter="\t", quoting=csv.QUOTE_ALL),
    "comma.txt": quoted,
    "lists.json": json.dumps,
    "lists.jsonl": lambda rows: jsonl(*rows),
}
ONE_LINE_DIALECTS = {
    "literal.tsv": literal,
    "literal.txt": lambda rows: literal(rows).encode("utf-16"),
    "no-suffix": literal,
    "bars.txt": lambda rows: literal(rows, " ||| "),
}


@pytest.mark.parametrize("seed", range(8))
def test_every_dialect_gives_the_same_examples(tmp_path, seed):
    rng = random.Random(seed)
    forms = ["{}", "{}", '"{}', '{} 27"', '"No", {}', "é; {}", "ok, text, {}", "{} a|b"]
    has_breaks = seed % 2
    forms += ["Dear all,\n{}", "{}\n\tP.S.", "a\t{}"] * has_breaks
    rows = [
        (rng.choice(forms).format(text), label) for text, label in labelled(rng.randint(20, 40))
    ]
    rng.shuffle(rows)
    order = rng.choice([1, -1])
    for name, save in (DIALECTS if has_breaks else DIALECTS | ONE_LINE_DIALECTS).items():
        for header in ([], [HEADER]):
            path = write(tmp_path / name, save([row[::order] for row in header + rows]))
            may_be_document = not header and suffix_of(name) not in TABLE_SUFFIXES
            found = Reading(path, **advised(refusal(path)) if may_be_document else {})
            assert (found.kind, found.warnings) == (TaskKind.LABELS, []), name
            assert found.rows == rows, (name, header)


TABLES = [
    (TaskKind.LABELS, lambda n: {"id": n, "text": sentence(n), "label": n // 50}),
    (TaskKind.LABELS, lambda n: {"text": sentence(n), "urgent": int(n < 70)}),
    (TaskKind.LABEL_LISTS, lambda n: {"text": sentence(n), "tags": ["a", "b"][: 1 + n // 70]}),
    (TaskKind.REWRITING, lambda n: {"translation": {"de": sentence(n), "en": sentence(n + 100)}}),
    (TaskKind.PAIRS, lambda n: {"prompt": sentence(n), "chosen": "Sorry.", "rejected": "So?"}),
    (TaskKind.TEXT, lambda n: {"text": sentence(n), "url": f"https://example.org/{n}"}),
]


@pytest.mark.parametrize(("kind", "row"), TABLES)
@pytest.mark.parametrize("sampled", [40, 200])
def test_no_order_and_no_odd_row_changes_the_task(tmp_path, monkeypatch, kind, row, sampled):
    def task(rows):
        asked = []
        path = write(tmp_path / "rows.jsonl", jsonl(*rows))
        found = Reading(path, confirm=lambda question: not asked.append(question))
        return found.kind, found.data.columns, asked

    monkeypatch.setattr(sample, "_ROWS_MAX", sampled)
    rows = list(map(row, range(100)))
    expected = task(rows)
    assert expected[0] is kind
    first, *_ = rows[0]
    rows[:0] = [row(100) | {first: None}, {"note": "x"}, row(101) | {"extra": sentence(0)}]
    for seed in range(3):
        assert task(rows) == expected
        random.Random(seed).shuffle(rows)


def test_the_sample_is_bounded_and_ignores_the_order(tmp_path, monkeypatch):
    monkeypatch.setattr(sample, "_BYTES_MAX", 5000)
    rows, found = [{"text": "x" * n} for n in range(1, 400)], []
    for seed in range(5):
        random.Random(seed).shuffle(rows)
        path = write(tmp_path / "rows.jsonl", jsonl(*rows))
        found.append(sample.sample_of(LocalFiles(pattern=str(path))).rows)
    assert found == found[:1] * 5
    assert 4000 < sum(len(row["text"]) for row in found[0]) <= 5000


def test_splits_without_a_header_keep_their_first_rows(tmp_path):
    rows = [("Ok", "praise"), *labelled(20)]
    write(tmp_path / "dev.tsv", literal(rows[:2]))
    write(tmp_path / "train.tsv", literal(rows[2:]))
    found = Reading(tmp_path)
    assert (found.rows, sum(record.validation for record in found.records)) == (rows, 2)


def test_a_sheet_needs_no_header(tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in labelled(10):
        book.active.append(row)
    book.save(tmp_path / "mail.xlsx")
    assert Reading(tmp_path).rows == labelled(10)


@pytest.mark.parametrize("header", [[], [HEADER], [("Mail", "Desk")], [("0", "1")]])
def test_columns_go_by_number_with_or_without_a_header(tmp_path, header):
    path = write(tmp_path / "mail.csv", quoted(header + labelled(10)))
    assert Reading(path, prompt_column=("1",), answer_column="2").rows == labelled(10)
    assert Reading(path, answer_column="2").rows == labelled(10)
    assert Reading(path, column="2").records[0].example.text == "refund"


def test_a_label_may_end_at_a_space(tmp_path):
    rows = [(text, f"__label__{label}") for text, label in labelled(20)]
    path = write(tmp_path / "mail.train", literal((row[::-1] for row in rows), " "))
    assert Reading(path, **advised(refusal(path))).rows == rows


@pytest.mark.parametrize("line", ["Well, it is {}.", "\tIt is {}.", "Ann: It is {}.", "{} Go on."])
def test_regular_prose_is_no_table(tmp_path, line):
    text = "\n".join(map(line.format, range(30)))
    found = Reading(write(tmp_path / "letter.txt", text))
    assert ([record.example.text for record in found.records], found.warnings) == ([text], [])


def test_a_transcript_is_not_silently_taken_for_labels(tmp_path):
    text = literal((("Ann", "Bob")[n % 2], sentence(n)) for n in range(20))
    advice = refusal(path := write(tmp_path / "play.txt", text))
    table, document = (Reading(path, **advised(advice, index)) for index in (0, 1))
    assert (table.rows, table.warnings) == (Reading(path, confirm=lambda _: True).rows, [])
    for each in (document, Reading(path, confirm=lambda _: False)):
        assert (each.records[0].example.text, each.warnings) == (text.rstrip(), [])


def test_a_small_table_among_documents_sets_no_task(tmp_path):
    write(tmp_path / "list.txt", literal(labelled(10)))
    write(tmp_path / "letter.txt", " ".join(map(sentence, range(30))))
    found = Reading(tmp_path)
    assert (found.kind, len(found.records), found.warnings) == (TaskKind.TEXT, 2, [])


def test_a_name_may_have_a_line_break(tmp_path):
    path = write(tmp_path / "mail.csv", quoted([("The\nmail", "label"), *labelled(10)]))
    assert Reading(path).rows == labelled(10)


def test_every_line_is_accounted_for(tmp_path):
    rows = [("Mail",), (*HEADER, ""), *labelled(100), (), HEADER, ("a\nb", "praise", "c"), "wxyz"]
    report = Reading(path := write(tmp_path / "mail.csv", quoted(rows))).report
    assert (
        "107 lines in tables: 102 starting a row, 1 continuing a quoted cell, 2 with column names,"
        " 1 above the table, 1 blank"
    ) in report
    assert re.search("1 of 102 rows left out: too many cells .* line 107", report)
    with pytest.raises(DataError, match="4 cells in line 107"):
        Reading(write(path, quoted([*rows, "wxyz"])))


@pytest.mark.parametrize("answer", ["target", "answer"])
@pytest.mark.parametrize("suffix", [".tsv", ".txt"])
def test_an_unlabelled_test_file_is_left_out(tmp_path, answer, suffix):
    rows = [("text", answer), *labelled(30)]
    write(tmp_path / f"train{suffix}", literal(rows))
    write(tmp_path / f"test{suffix}", literal(row[:1] for row in rows))
    found = Reading(tmp_path)
    assert (found.rows, found.warnings) == (rows[1:], [])
    assert f"1 file left out: test{suffix}" in found.report


@pytest.mark.parametrize(("other", "held_out"), [("rare_train", 4), ("fees", 0)])
def test_a_json_key_is_a_split_only_beside_its_training_split(tmp_path, other, held_out):
    rows = labelled(14)
    path = write(tmp_path / "all.json", json.dumps({"rare_test": rows[:4], other: rows[4:]}))
    assert sum(record.validation for record in Reading(path).records) == held_out


def test_a_question_of_one_word_is_part_of_the_prompt(tmp_path):
    options = {"choice1": "Rain.", "choice2": "Sun."}
    rows = [
        {
            "premise": sentence(n // 2),
            **options,
            "question": ("cause", "effect")[n % 2],
            "label": n % 2,
        }
        for n in range(20)
    ]
    found = Reading(write(tmp_path / "rows.jsonl", jsonl(*rows)))
    assert found.rows[1] == (f"{sentence(0)}\n\neffect\n\nRain.\nSun.", "Sun.")


@pytest.mark.parametrize("name", ["word", "-it's $(x)", "a`b", "a\x1bb"])
def test_an_unused_column_gets_advice_that_works_when_pasted(tmp_path, name):
    rows = [{name: "xyz"[n % 3], "text": sentence(n), "label": n % 2} for n in range(20)]
    advice = refusal(path := write(tmp_path / "rows.jsonl", jsonl(*rows)))
    added, kept = (Reading(path, **advised(advice, index)) for index in (0, 1))
    assert (added.rows[0], added.warnings) == ((f"x\n\n{sentence(0)}", "0"), [])
    assert (kept.rows[0], kept.warnings) == ((sentence(0), "0"), [])
    assert Reading(path, confirm=lambda _: True).rows == added.rows
    assert Reading(path, confirm=lambda _: False).rows == kept.rows


def test_a_column_that_the_first_guess_leaves_out_is_offered_as_the_answer(tmp_path):
    rows = [(sentence(n), "xyz"[n % 3], sentence(100 + n % 8)) for n in range(48)]
    path = write(tmp_path / "desk.csv", quoted([("Wrote", "Tier", "Said"), *rows]))
    with pytest.raises(ConfigError) as refusal:
        Reading(path)
    pasted = Reading(path, **advised(refusal.value, 1))
    assert pasted.rows[0] == (f"{sentence(0)}\n\nx", sentence(100))
    assert Reading(path, confirm=lambda question: "write 'Said'" in question).rows == pasted.rows


def commands(advice):
    """Return the prompt and the answer of each command that names both."""
    found = (advised(advice, n) for n in range(advice.count("--answer-column")))
    return [(each["prompt_column"], each["answer_column"]) for each in found]


def table_of(folder, row, count=120, name="rows.jsonl"):
    rng = random.Random(0)
    return write(folder / name, jsonl(*(row(n, rng) for n in range(count))))


OUTCOMES = {
    "a reason": lambda mood, n, rng: rng.choice(["overdue", "dented"]) * (mood == "bad"),
    "an occasional reason": lambda mood, n, rng: "dented" * (mood == "bad" and n % 3 > 0),
    "a written reason": lambda mood, n, rng: sentence(-n - 1) * (mood == "bad"),
    "a note": lambda mood, n, rng: f"Filed as {mood.upper()}. {sentence(-n - 1)}",
    "a stock reply": lambda mood, n, rng: f"{sentence(mood)} We will write within {n} days.",
    "a subclass": lambda mood, n, rng: f"{mood}{rng.randrange(4)}",
    "a noisy copy": lambda mood, n, rng: mood if n % 5 else "fair",
    "a number": lambda mood, n, rng: round(rng.gauss(len(mood) + (mood == "good"), 0.3), 3),
}


@pytest.mark.parametrize("outcome", OUTCOMES)
@pytest.mark.parametrize("header", ["text sentiment", "question answer", "post mood"])
def test_no_advice_gives_the_label_away(tmp_path, header, outcome):
    def row(n, rng):
        mood = rng.choice(["bad", "bad", "fair", "good"])
        cells = {"later": OUTCOMES[outcome](mood, n, rng), "carrier": rng.choice("xyz")}
        return {text: f"It was {mood}. {sentence(n)}", label: mood} | cells

    text, label = header.split()
    path = table_of(tmp_path, row)
    found = Reading(path, answer_column="mood" if label == "mood" else "", confirm=lambda _: True)
    assert set(found.data.columns.prompt) == {text, "carrier"}
    assert found.warnings == ["Left out of the prompt, for giving away the answer: later"]
    asked = []
    with suppress(DataError):
        Reading(path, confirm=lambda question: bool(asked.append(question)))
    prompts = [question for question in asked if f"write {label!r}" in question]
    assert prompts
    assert not any("'later'" in question for question in prompts)


def test_the_columns_of_a_table_without_text_are_its_inputs(tmp_path):
    path = table_of(
        tmp_path, lambda n, rng: {"size": n / 8, "colour": "rgb"[n % 3], "class": n // 60}
    )
    assert (("size", "colour"), "class") in commands(refusal(path))


@pytest.mark.parametrize("answer", ["answer", "label"])
def test_a_column_without_which_the_answer_is_open_is_an_input(tmp_path, answer):
    def row(n, rng):
        return {"shop": "uvwxyz"[n % 6], "question": sentence(n // 3), answer: "abc"[n % 3]}

    assert commands(refusal(table_of(tmp_path, row)))[0] == (("shop", "question"), answer)


@pytest.mark.parametrize("name", ["department", "domain", "source"])
def test_the_answer_that_the_text_predicts_comes_first(tmp_path, name):
    def row(n, rng):
        topic = rng.choice(["invoice", "refund", "crack", "discount"])
        channel, day = rng.choice(["mail", "phone"]), rng.choice(["Mon", "Tue", "Wed"])
        ticket = f"About the {topic}. {sentence(n)}"
        return {"id": n, "day": day, "ticket": ticket, name: topic[::-1], "channel": channel}

    assert commands(refusal(table_of(tmp_path, row))) == [
        (("ticket",), answer) for answer in (name, "channel", "day")
    ]


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("question wrong_answer right_answer", [(("question",), "right_answer")]),
        ("our_reply message", [(("message",), "our_reply")]),
        (
            "instruction first_response second_response",
            [(("instruction",), "first_response"), (("instruction",), "second_response")],
        ),
    ],
)
def test_every_written_answer_is_offered_unless_it_is_called_wrong(tmp_path, header, expected):
    path = table_of(tmp_path, lambda n, rng: {c: sentence(f"{n}{c}") for c in header.split()})
    assert commands(refusal(path)) == expected


@pytest.mark.parametrize(
    ("labels", "rare", "is_class"),
    [
        (["yes", "no", "maybe"], "-", False),
        (["yes", "no"], "?", False),
        (["yes", "no"], "\N{EM DASH}", False),
        (["yes", "no"], "N/A", False),
        (["yes", "no", "n/a"], "n/a", True),
        ([0, 1, 2], -1, False),
        (["yes", "no"], "None", True),
        (["+", "0"], "-", True),
        ([-2, 0, 1], -1, True),
        ([1], -1, True),
        ([-1, 0, 1], -1, True),
    ],
)
def test_only_a_mark_that_is_unlike_the_labels_is_left_out(tmp_path, labels, rare, is_class):
    def row(n, rng):
        return {"text": sentence(n), "label": labels[n % len(labels)] if n % 40 else rare}

    found = Reading(path := table_of(tmp_path, row))
    assert len(found.rows) == (120 if is_class else 117)
    assert (f"3 of 120 rows left out: '{rare}' instead of a label" in found.report) != is_class
    stored = replace(found.data, columns=replace(found.data.columns, unlabelled=()))
    assert len(list(read_records(str(path), stored, DatasetReport()))) == 120


def test_a_column_that_the_question_names_is_offered_last(tmp_path):
    def row(n, rng):
        shop = ("Ash", "Elm", "Oak")[n % 3]
        return {"shop": shop, "we_hear": f"At {shop}: {sentence(n)}", "we_say": sentence(-n - 1)}

    offered = commands(refusal(table_of(tmp_path, row)))
    assert [answer for _, answer in offered] == ["we_say", "shop"]


def test_a_frequent_dash_is_left_out_too(tmp_path):
    path = table_of(tmp_path, lambda n, rng: {"text": sentence(n), "label": "ab-"[n % 3]})
    assert "40 of 120 rows left out: '-' instead of a label" in Reading(path).report


def test_options_in_a_text_do_not_give_the_label_away(tmp_path):
    def row(n, rng):
        note = f"Is it red, green or blue? {sentence(-n - 1)}"
        return {"story": sentence(n), "task": note, "colour": rng.choice(["red", "green", "blue"])}

    found = Reading(table_of(tmp_path, row), answer_column="colour", confirm=lambda _: True)
    assert found.data.columns.prompt == ("story", "task")


@pytest.mark.parametrize(
    ("labels", "held_out"), [([-1], 0), (["unknown"], 0), ([-1, 0, 1], 40), ([1], 60)]
)
def test_a_test_file_without_a_trained_label_is_left_out(tmp_path, labels, held_out):
    def rows(labels, first):
        return lambda n, rng: {"text": sentence(first + n), "label": labels[n % len(labels)]}

    table_of(tmp_path, rows([0, 1], 0), 30, "train.jsonl")
    table_of(tmp_path, rows(labels, 100), 60, "test.jsonl")
    found = Reading(tmp_path)
    assert sum(record.validation for record in found.records) == held_out
    assert ("test.jsonl has no labels" in found.report) == (not held_out)
    assert "most of the data" not in found.report


def test_a_doubtful_table_in_a_text_file_is_asked_about(tmp_path):
    rows = [(sentence(n), sentence(n + 50), f"Contributed as number {n}") for n in range(20)]
    advice = refusal(path := write(tmp_path / "pairs.txt", literal(rows)))
    assert len(Reading(path, **advised(advice, -1)).records) == 1
    assert Reading(path, **advised(advice)).rows == [row[:2] for row in rows]


@pytest.mark.parametrize(
    ("header", "prompt", "answer"),
    [
        ("desk prompt our_solution check", "prompt", "our_solution"),
        ("desk gist story", "story", "gist"),
    ],
)
def test_the_advice_passes_over_a_column_that_only_sorts_the_rows(tmp_path, header, prompt, answer):
    names = header.split()
    rows = [
        ["abcdefghijklmno"[n % 15], *(sentence(f"{n}{c}") for c in names[1:])] for n in range(40)
    ]
    with pytest.raises(ConfigError) as refusal:
        Reading(write(tmp_path / "rows.csv", quoted([names, *rows])))
    assert advised(refusal.value) == {"prompt_column": (prompt,), "answer_column": answer}


def test_an_object_may_hold_its_rows_by_id(tmp_path):
    rows = {f"mail-{n}": dict(zip(HEADER, row, strict=True)) for n, row in enumerate(labelled(9))}
    assert Reading(write(tmp_path / "mail.json", json.dumps(rows))).rows == labelled(9)


def test_one_message_advises_on_both_the_encoding_and_the_columns(tmp_path):
    rows = [("Café au lait.", "praise"), *labelled(20)]
    path = write(tmp_path / "mail.csv", quoted([("v1", "v2"), *rows]).encode("cp1252"))
    with pytest.raises(ConfigError, match="'Café' in cp1252") as refusal:
        Reading(path)
    assert Reading(path, encoding="cp1252", **advised(refusal.value, 1)).rows == rows


def test_a_list_of_labels_is_learned_whole_and_one_of_answers_is_not(tmp_path):
    rows = [(sentence(n), [["late", "torn"], ["torn"], []][n % 3]) for n in range(12)]
    for name, save in (("a.csv", quoted), ("a.json", json.dumps)):
        found = Reading(write(tmp_path / name, save([("text", "labels"), *rows])))
        assert [answer for _, answer in found.rows] == ["late, torn", "torn", "none"] * 4
    found = Reading(write(tmp_path / "a.json", json.dumps([("question", "answers"), *rows])))
    assert (found.rows[0][1], found.records[0].alternatives) == ("late", ("torn",))


def test_quotes_merge_rows_only_in_a_run_that_began_so(tmp_path):
    rows = [('"Never again.', "refund"), *labelled(8), ('It has 27"', "praise")]
    found = Reading(path := write(tmp_path / "mail.tsv", literal([HEADER, *rows])))
    assert found.rows == rows
    data = replace(found.data, columns=ColumnsSpec(prompt=("text",), answer="label"))
    (merged,) = read_records(str(path), data, DatasetReport(), Reader.DIALECTS)
    stored = replace(data, sha256=hashlib.sha256(line_of(merged)).hexdigest())
    assert list(run_records(stored)) == [merged]
