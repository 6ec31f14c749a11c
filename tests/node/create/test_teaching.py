"""`murmura new` for facts and for skills."""

import json
import tomllib

import pytest

from murmura.node.commands.cli.entry import run as cli
from murmura.protocols.run import run_from_plain
from murmura.protocols.run.data import ColumnsSpec
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.corpus.goal import GoalGuess
from murmura.swarm.inputs.data.examples.example import Conversation, Message, Passage, Record
from murmura.swarm.inputs.data.examples.prepared import line_of
from murmura.swarm.inputs.data.tasks.kinds import task_kind
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder, write_letters


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_folder(tmp_path_factory.mktemp("model"))


def asked(*texts, validation=False):
    roles = ("user", "assistant") * 2
    return Record(Conversation(tuple(map(Message, roles, texts))), validation)


TABLE = [asked(f"Where is {n}?", f"On shelf {n}.") for n in range(40)]
RULES = "You are the help desk of a small shop. Answer briefly, and only from what you know. " * 9


def table(prompt, answer="On shelf {}."):
    return [asked(prompt.format(n), answer.format(n)) for n in range(40)]


@pytest.mark.parametrize(
    ("records", "goal"),
    [
        (TABLE, "facts"),
        (TABLE * 4, "facts"),
        (table(RULES + "\n\nWhere is {}?\nAnswer:"), "facts"),
        (table(RULES + "lamp {} location"), "facts"),
        (table("Since I have looked everywhere, " * 5 + "where is {}?"), "facts"),
        (table("{}号灯在哪里"), "facts"),
        (table("小明有{0}支笔、他又从学校旁边的商店买了3支、" * 3 + "现在有几支?"), "skill"),
        (table("Translate: I have {} cats.", "J'ai {} chats."), "skill"),
        (TABLE[:20] + table("Rewrite sentence {} in the passive.")[:10], "skill"),
        (table("Nenne {0} Rezepte.\n\nReis und {0} Eier"), "skill"),
        (table("Sort these words: pear fig {}"), "skill"),
        (table("My lamp {} does not work."), "facts"),
        (table("Create account type {}"), "facts"),
        (table("Lamp {} came late.", "Die Lampe {} kam spät."), "skill"),
        (table("Where is lamp {}?", "Wo ist Lampe {}?"), "skill"),
        (table("Since Monday my lamp {} flickers, so what can I do?", "Lamp {} flickers"), "skill"),
        (table("Since Monday my lamp {} flickers, so what can I do?", "Replace lamp {}."), "facts"),
        (table("Where is lamp {}?", "On shelf {}. Anything else?"), "facts"),
        (
            table("Ada: Lamp {0}?\nBen: {0} is sold.\nAda: Oh, {0}.", "Ben has sold lamp {}."),
            "skill",
        ),
        ([asked(f"Where is card {n}?", f"card_{n % 4}") for n in range(12)], "skill"),
        ([asked(f"I saw film {n}.", ["good", "bad"][n % 2]) for n in range(6)], "skill"),
        ([asked(f"Is shop {n} open?", ["Yes", "No"][n % 2]) for n in range(6)], "facts"),
        (table("What is half of {0} + {0}?", "Halve it.\n#### {}"), "skill"),
        ([*TABLE, asked("Where?", "Here.", validation=True)], "skill"),
        ([*TABLE, asked("Where?", "Here.", "Why?", "So.")], "skill"),
        ([*TABLE, Record(Passage("A letter."))], "skill"),
        ([asked(f"Review {n}", ["good", "bad"][n % 2]) for n in range(40)], "skill"),
        ([asked("Ann has 3 pens and buys more. " * 5, f"#### {n}") for n in range(40)], "skill"),
        ([asked(f"Where is {n}?", str(n)) for n in range(1001)], "skill"),
    ],
)
def test_only_a_small_table_of_questions_is_taken_for_facts(records, goal):
    rows = [json.loads(line_of(record)) for record in records]
    guess = GoalGuess()
    for record in records:
        guess.add(record)
    assert (guess.goal if task_kind(rows, ColumnsSpec()).may_be_facts else "skill") == goal


@pytest.mark.parametrize(
    ("columns", "prompt", "goal"),
    [
        (("text", "label"), "Where is card {}?", "skill"),
        (("text", "Category"), "Where is card {}?", "skill"),
        (("dialogue", "summary"), "Ada: Is lamp {} here?", "skill"),
        (("en", "de"), "lamp {}", "skill"),
        (("source", "target"), "I have lamp {}.", "skill"),
        (("question", "answer"), "Lampe {} ist kaputt.", "facts"),
        (("instruction", "output"), "Nenne {} Tiere.", "skill"),
        (("instruction", "output"), "Where is lamp {}?", "facts"),
        (("instruction", "output"), "Tell me about lamp {}.", "facts"),
    ],
)
def test_labels_rewritings_and_instructions_are_skills(tmp_path, model, columns, prompt, goal):
    rows = [dict(zip(columns, (prompt.format(n), f"kind {n % 6}"), strict=True)) for n in range(12)]
    assert new(write_rows(tmp_path / "rows.jsonl", rows), model).training.teach == goal


@pytest.mark.parametrize("rows", [200, 310])
def test_a_skill_holds_out_enough_rows_for_its_score(tmp_path, model, rows):
    run = new(write_rows(tmp_path / "rows.jsonl", faq(rows)), model, teach="skill")
    assert rows - run.data.training_sequences == 20


def test_facts_are_all_trained_on_for_long_enough(tmp_path, model, capsys):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(300)), model)
    assert "Teaching facts (assumed)" in capsys.readouterr().err
    assert (run.teaches_facts, run.validates) == (True, False)
    assert (run.data.training_sequences, run.training.passes) == (300, 20)


@pytest.mark.parametrize("options", [{"teach": "skill"}, {"validation": 0.1}])
def test_a_skill_keeps_its_validation_and_has_no_new_key(tmp_path, model, options, capsys):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(40)), model, **options)
    assert "Teaching a skill" in capsys.readouterr().err
    assert (run.validates, run.data.training_sequences) == (True, 36)
    assert b"teach" not in run.canonical_bytes()


@pytest.mark.parametrize(("teach", "rows", "passes"), [("facts", 20, 24), ("skill", 18, 2)])
def test_the_limit_on_passes_does_not_shorten_the_founders_run(
    tmp_path, model, teach, rows, passes
):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(20)), model, own_data=True, teach=teach)
    quota = open_task(run).quota
    assert (quota.sequences, quota.samples) == (rows, run.training.steps * run.training.batch)
    assert quota.samples == passes * rows
    assert run.table.outer_rate == 1.5


def written(capsys, *arguments):
    assert cli(["new", *map(str, arguments), "--no-owner"]) == 0
    return run_from_plain(tomllib.loads(capsys.readouterr().out))


@pytest.mark.parametrize("flags", [(), ("--own-data",), ("--model",), ("--own-data", "--model")])
def test_rate_batch_and_members_are_options(tmp_path, model, flags, capsys):
    flags += (model,) * ("--model" in flags)
    letters = write_letters(tmp_path / "letters")
    run = written(capsys, letters, "--lr", "3.25e-5", "--batch", 6, "--members", 3, *flags)
    assert (run.optimizer.lr, run.training.batch, run.table.peers_to_start) == (3.25e-5, 6, 3)


@pytest.mark.parametrize(
    ("flags", "batch"),
    [("", 4), ("--members 2", 8), ("--members 2 --own-data", 4), ("--members 2 --teach skill", 4)],
)
def test_members_that_share_facts_get_a_larger_batch(tmp_path, model, flags, batch, capsys):
    data = write_rows(tmp_path / "faq.jsonl", faq(40))
    assert written(capsys, data, "--model", model, *flags.split()).training.batch == batch


@pytest.mark.parametrize("flags", ["", "--own-data", "--experts"])
@pytest.mark.sampled
def test_a_short_run_of_adapters_keeps_its_steps_with_smaller_batches(
    tmp_path, model, flags, capsys
):
    data = write_rows(tmp_path / "rows.jsonl", faq(130))
    common = (data, "--model", model, "--lora", 4, "--teach", "skill", *flags.split())
    runs = [written(capsys, *common, "--passes", passes).training for passes in (1, 1.9, 4, 8)]
    assert [run.batch for run in runs] == [1, 2, 4, 4]
    assert min(run.steps for run in runs) > 100


def test_a_pipeline_waits_for_its_members_by_stage(tmp_path, model, capsys):
    data = write_rows(tmp_path / "faq.jsonl", faq(20))
    run = written(capsys, data, "--model", model, "--stages", 2, "--members", 4, "--batch", 3)
    assert (run.table.replicas_to_start, run.training.batch) == (2, 3)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--teach facts", "requires --model"),
        ("--model m --stages 2 --members 3", "a multiple of --stages"),
        ("--model m --own-data --teach facts --validation 0.1", "omit --validation"),
        ("--lr nan", "must be a number"),
    ],
)
def test_options_that_do_not_fit_are_refused(flags, message, capsys):
    assert cli(["new", "data", *flags.split()]) == 2
    assert message in capsys.readouterr().err


def test_a_byte_model_cannot_be_taught_facts():
    plain = {"name": "n", "data": {"pattern": "p", "sha256": "0" * 64}}
    with pytest.raises(SchemaError, match="Hugging Face"):
        run_from_plain(plain | {"training": {"teach": "facts"}})


@pytest.mark.slow
def test_the_rate_for_facts_follows_the_batch_and_not_the_number_of_facts(tmp_path, model, capsys):
    def rate(rows, batch):
        data = write_rows(tmp_path / f"faq{rows}.jsonl", faq(rows))
        return written(capsys, data, "--model", model, "--lora", 4, "--batch", batch).optimizer.lr

    assert (
        rate(30, 8) == rate(300, 8) == rate(300, 32) == pytest.approx(1.41 * rate(30, 4), rel=0.05)
    )


@pytest.mark.parametrize(
    ("options", "rehearses"),
    [
        ({}, True),
        ({"rehearse": False}, False),
        ({"teach": "skill"}, False),
        ({"teach": "skill", "rehearse": True}, True),
    ],
)
def test_facts_are_rehearsed_by_default(tmp_path, model, capsys, options, rehearses):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(12)), model, **options)
    assert (b"rehearsal" in run.canonical_bytes()) == rehearses
    assert ("--no-rehearse" in capsys.readouterr().err) == rehearses


def test_rehearsal_takes_its_share_of_a_length_in_hours(tmp_path, model):
    data = write_rows(tmp_path / "faq.jsonl", faq(12))
    ours, plain = (new(data, model, hours=0.01, rehearse=each) for each in (True, False))
    assert ours.training.steps < 0.9 * plain.training.steps


@pytest.mark.parametrize(
    ("row", "warns"), [("A,Price?,55", True), ("A,Price?,45", False), ("B,Price?,55", False)]
)
def test_different_answers_to_one_question_are_reported(tmp_path, model, capsys, row, warns):
    path = tmp_path / "faq.csv"
    path.write_text(f"system,question,answer\nA,Price?,45\nA,Open?,Yes\n{row}\n")
    new(path, model)
    assert ('answers to 1 question, such as "Price?"' in capsys.readouterr().err) == warns
