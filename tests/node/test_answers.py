"""A run's answers: in its status and model card, and from `murmura eval`."""

import json
import math
import shutil
from unittest.mock import ANY

import pytest
import torch

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.cli.entry import run as cli
from murmura.node.daemon.monitoring.status import one_line
from murmura.node.stored.run.last_run import keep_last_run
from murmura.swarm.training.answers import general, sampled
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.nodes import invite_of
from testkit.swarm.data.corpus.runs import edited, write_rows
from testkit.swarm.huggingface.folders import LETTER, make_folder, transformers

pytestmark = pytest.mark.trio

WORDS = ["apples", "geese", "south", "friend", "ripe", "again"]
ROWS = [
    {"question": f"{letter}?", "answer": word} for letter, word in zip("uvwxyz", WORDS, strict=True)
]
UNSEEN = [{"question": "q?", "answer": "Zanzibar"}]
LEARNED = {"undecided": 0, "right_before": 0, "loss": ANY, "kind": "checkable"}


@pytest.fixture(autouse=True, scope="module")
def time_for_every_row():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sampled, "SECONDS_MIN", 120.0)
        patch.setattr(general, "seconds_for", lambda *_: 120.0)
        patch.setattr(general, "expected_words", lambda: {"u?": ["apples"], "v?": ["Paris"]})
        yield


def write_run(folder, data, **options):
    model = make_folder(folder / "model", num_hidden_layers=2)
    options = {"lr": 0.01, "batch": 6, "passes": 50.0, "rehearse": False} | options
    text = run_file_for(str(data), model=str(model), **options)
    (folder / "run.toml").write_text(edited(text, evaluate_every=25))


def finish(folder, exports=()):
    found = {}

    async def script(world):
        node = await world.node("one", run=str(folder / "run.toml"), threads=1, nice=0)
        await world.nursery.start(node.checkpoints.run)
        keep_last_run(node.machine.config, node.machine.paths, node.run.run_id)
        service = await train(world, node)
        found.update(await until(service, finished), line=one_line(node))
        for name, options in dict(exports).items():
            found[name] = await service.export(folder / name, options)

    play(folder, script)
    return found


@pytest.fixture(scope="module")
def taught(tmp_path_factory):
    """A finished run on facts whose dataset has a split of its own."""
    folder = tmp_path_factory.mktemp("taught")
    write_rows(folder / "data/train.jsonl", ROWS)
    write_rows(folder / "data/test.jsonl", UNSEEN)
    write_run(folder, folder / "data", teach="facts")
    return folder, finish(folder, {"tuned": {}, "best": {"best": True}})


@pytest.fixture
def murmura(taught, capsys):
    def run(*arguments, code=0, state=taught[0] / "one"):
        capsys.readouterr()
        threads = ["--threads=1"] * (arguments[0] == "eval")
        assert cli([*map(str, arguments), "--state-dir", str(state), *threads]) == code
        out, err = capsys.readouterr()
        return json.loads(out) if "--json" in arguments else out + err

    return run


def counts(result):
    return {
        name: (s["right_before"], s["right"], s["rows"]) for name, s in result["answers"].items()
    }


def test_status_has_the_score_and_both_samples_but_no_advice_against_the_facts(taught):
    _, status = taught
    assert status["answers"] == {
        "step": 50,
        "taught": {"asked": 6, "right": 6, "rows": 6, **LEARNED},
        "held_out": {"asked": 1, "right": 0, "rows": 1, **LEARNED},
        "general": {"asked": 2, "known_before": 0, "known": 1, "lost": 0},
        "pairs": None,
        "earlier": None,
    }
    assert (status["sample"]["prompt"], status["taught_sample"]["prompt"]) == ("q?", "u?")
    assert (status["held_out_loss"], status["best_step"], status["warnings"]) == (None, None, [])
    assert status["best"]["step"] == 50
    assert "newest model" in status["best"]["warnings"][0]


def test_the_log_says_that_the_run_has_finished(taught):
    assert taught[1]["line"].endswith("finished: `murmura export PATH` writes the model")


def test_the_model_card_has_the_score_also_after_the_node_has_stopped(taught, murmura, tmp_path):
    assert "newest model" in murmura("export", tmp_path / "offline", "--best")
    for export in (taught[0] / "tuned", tmp_path / "offline"):
        card = (export / "README.md").read_text()
        assert "6 of 6 taught rows right, 0 right before tuning; 0 of 1 held-out rows right" in card
        assert "general knowledge: 0 of 2 before tuning, 1 after" in card


def test_eval_counts_both_splits_before_and_after_and_names_the_missed_rows(taught, murmura):
    result = murmura("eval", "--json")
    assert counts(result) == {"taught": (0, 6, 6), "held_out": (0, 0, 1)}
    assert [row["answer"] for row in result["rows"][:6]] == WORDS
    text = murmura("eval", taught[0] / "tuned")
    assert "Missed held-out row: test.jsonl, line 1\n  question  q?\n  expected  Zanzibar" in text
    assert "0 of 6 right (0%)   6 of 6 right (100%)" in text
    assert "general knowledge   0 of 2 known (0%)   1 of 2 known (50%)" in text
    assert "Missed taught" not in text
    assert murmura("eval", "--list").startswith("test.jsonl, line 1: q?\n")


def test_eval_takes_a_checkpoint_by_its_step_or_file(murmura, tmp_path):
    row = murmura("checkpoints", "list", "--json")["checkpoints"][0]
    for how in (["--step", row["step"]], [row["path"]]):
        result = murmura("eval", *how, "--no-before", "--json", "--limit", 2)
        assert (result["step"], result["answers"]["taught"]["asked"]) == (row["step"], 2)
        assert result["general"] is None
    assert "no checkpoint to export at step 99" in murmura("eval", "--step", 99, code=1)


@pytest.mark.slow
def test_eval_tells_the_rows_of_other_files_apart(taught, murmura, tmp_path):
    lines = ["Frage;Antwort", "u?;apples", "q?;Zanzibar", "new\x1b[2J?;geese geese geese"]
    (data := tmp_path / "more.csv").write_text("\r\n".join(lines), "utf-8-sig")
    columns = "--prompt-column", "Frage", "--answer-column", "Antwort"
    assert "`--prompt-column NAME --answer-column NAME`" in murmura("eval", data, code=78)
    result = murmura("eval", data, *columns, "--json")
    assert counts(result) == {"taught": (0, 1, 1), "held_out": (0, 0, 1), "new": (0, 0, 1)}
    assert "\x1b" not in murmura("eval", data, *columns)
    elsewhere = {"state": tmp_path / "empty"}
    result = murmura("eval", taught[0] / "tuned", data, *columns, "--json", **elsewhere)
    assert counts(result) == {"data": (None, 1, 3)}
    assert "name a dataset" in murmura("eval", taught[0] / "tuned", code=78, **elsewhere)
    assert "no stored model" in murmura("eval", code=3, **elsewhere)


def test_eval_names_a_mistake_in_its_arguments(taught, murmura, tmp_path):
    tuned, data, missing = taught[0] / "tuned", taught[0] / "data/train.jsonl", tmp_path / "tunde"
    assert "MODEL comes before DATA" in murmura("eval", data, tuned, code=2)
    assert f"there is no file or directory {missing}" in murmura("eval", missing, data, code=78)
    for arguments in ([missing], [tuned, missing]):
        assert f"there are no files at {missing}" in murmura("eval", *arguments, code=78)


def test_eval_uses_the_stored_tokens_when_the_files_are_gone(taught, murmura, tmp_path):
    shutil.move(taught[0] / "data", tmp_path / "data")
    try:
        result = murmura("eval", "--json", "--no-before")
    finally:
        shutil.move(tmp_path / "data", taught[0] / "data")
    assert counts(result) == {"taught": (None, 6, 6), "held_out": (None, 0, 1)}
    assert {row["source"] for row in result["rows"]} == {None}


def test_the_loss_on_plain_text_is_that_of_transformers(taught, murmura, tmp_path):
    texts, folder = [LETTER.strip(), "the geese fly south"], taught[0] / "model"
    data = write_rows(tmp_path / "letters.jsonl", [{"text": text} for text in texts])
    score = murmura("eval", folder, data, "--json")["text"]["data"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model, nats, count = transformers.AutoModelForCausalLM.from_pretrained(folder), 0.0, 0
    for text in texts:
        x = torch.tensor([[*tokenizer(text).input_ids, tokenizer.eos_token_id]])
        nats, count = nats + model(x, labels=x).loss.item() * (x.size(1) - 1), count + x.size(1) - 1
    assert (score["tokens"], score["loss"]) == (count, pytest.approx(nats / count, abs=1e-3))
    assert score["perplexity"] == pytest.approx(math.exp(nats / count), rel=1e-3)


def test_a_template_from_a_run_is_not_executed_unless_it_is_trusted(taught, murmura, tmp_path):
    export = shutil.copytree(taught[0] / "tuned", tmp_path / "tuned")
    (export / "murmura.json").write_text("{}")
    data = taught[0] / "data/train.jsonl"
    assert "--trust-chat-template" in murmura("eval", export, data, code=78)
    assert "6 of 6 right" in murmura("eval", export, data, "--trust-chat-template")


def test_a_run_file_lists_its_held_out_rows_before_training(murmura, tmp_path):
    rows = [{"question": f"Shelf {n}?", "answer": "Bells."} for n in range(1, 31)]
    write_run(tmp_path, write_rows(tmp_path / "faq.jsonl", rows), teach="skill")
    listed = murmura("eval", tmp_path / "run.toml", "--list", "--json")["held_out"]
    assert len(listed) == 3
    for row in listed:
        assert row["text"] == f"Shelf {row['source'].removeprefix('faq.jsonl, line ')}?"


@pytest.mark.parametrize("has_tokenizer", [False, True])
def test_held_out_text_is_listed_with_its_own_line(murmura, tmp_path, has_tokenizer):
    """The file is longer than one passage."""
    (tmp_path / "log.txt").write_text("".join(f"<{n}> apples\n" for n in range(1, 6000)))
    model = {"model": str(make_folder(tmp_path / "model"))} if has_tokenizer else {}
    (tmp_path / "run.toml").write_text(run_file_for(str(tmp_path / "log.txt"), **model))
    listed = murmura("eval", tmp_path / "run.toml", "--list", "--json")["held_out"]
    assert len(listed) > 3
    for row in listed:
        line = int(row["source"].removeprefix("log.txt, line "))
        assert f"<{line + 1}>" in row["text"]


@pytest.mark.slow
def test_a_restarted_node_keeps_its_score(taught, monkeypatch):
    monkeypatch.setattr(sampled, "SECONDS_MIN", 0.0)
    assert finish(taught[0])["answers"] == taught[1]["answers"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pipeline", "collective", "gossip"])
def test_two_members_learn_the_facts_and_show_their_score(tmp_path, kind, murmura):
    is_own = kind != "pipeline"
    parts = [ROWS[0::2], ROWS[1::2]] if is_own else [ROWS, ROWS]
    files = [write_rows(tmp_path / f"{n}.jsonl", rows) for n, rows in enumerate(parts)]
    options = {
        "own_data": True,
        "mode": kind,
        "members": 2,
        "batch": 3,
        "passes": 120.0,
        "lr": 0.004,
    }
    split = {"stages": 2, "all_weights": True, "batch": 3, "passes": 50.0, "lr": 0.004}
    write_run(tmp_path, files[0], **options if is_own else split)
    statuses = []

    async def script(world):
        flags = {"threads": 1, "nice": 0, "model": str(tmp_path / "model")}
        first = await world.node("one", run=str(tmp_path / "run.toml"), **flags)
        second = await world.node("two", join=invite_of(first), data=str(files[1]), **flags)
        await second.joining.run_known.wait()
        for node in (first, second):
            await world.nursery.start(node.checkpoints.run)
        for service in [await train(world, node) for node in (first, second)]:
            await until(service, finished)
            statuses.append(await until(service, lambda status: status["sample"]))

    play(tmp_path, script)
    for status, rows in zip(statuses, parts, strict=True):
        assert (
            status["answers"]["taught"]
            == dict.fromkeys(("asked", "right", "rows"), len(rows)) | LEARNED
        )
        assert (status["answers"]["held_out"], status["held_out_loss"]) == (None, None)
        assert status["answers"]["general"] == {
            "asked": 2,
            "known_before": 0,
            "known": 1,
            "lost": 0,
        }
    if kind == "collective":
        result = murmura("eval", files[1], "--json", state=tmp_path / "one")
        assert counts(result) == {"new": (0, 3, 3)}
        murmura("export", tmp_path / "personal", "--personal", state=tmp_path / "one")
