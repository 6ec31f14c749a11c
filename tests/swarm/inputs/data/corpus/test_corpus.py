"""Splits, passes and the report of a new run."""

import dataclasses
import random
import tomllib

import pytest
import torch

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.create.kept import kept_run_file
from murmura.node.errors import ConfigError
from murmura.node.stored.amendments.keys import default_key
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import run_from_canonical_bytes_untrusted, run_from_plain
from murmura.swarm.inputs.data.corpus.order import permutation
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.kinds.data.registry import data_kind
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.training.learner.task import open_task
from testkit.node.owners import security_table
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.data.legacy.runs import legacy_run_file
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return write_family("llama3", tmp_path_factory.mktemp("base"))


def rows_of(corpus, sequences):
    return [tuple(max(token, ~token) for token in corpus.read(row)) for row in sequences]


def noise(size):
    return random.Random(0).randbytes(size // 2).hex()


def test_the_order_is_part_of_the_format():
    assert permutation(8, "0:0").tolist() == [1, 6, 3, 0, 2, 5, 4, 7]


def test_each_pass_has_every_training_example_once_in_a_new_order(tmp_path, base):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(50)), base, teach="skill")
    corpus, batches = open_text(run), open_task(run).batches(0, salt=b"peer")
    training, validation = rows_of(corpus, corpus.training), rows_of(corpus, corpus.validation)
    seen = [tuple(row[row >= 0].tolist()) for step in range(24) for row in batches(step).x]
    assert (len(training), len({*training, *validation})) == (45, 50)
    assert sorted(seen[:45]) == sorted(seen[45:90]) == sorted(training)
    assert seen[:45] != seen[45:90]
    assert run.model.context == max(map(len, training + validation))


def test_windows_of_bytes_do_not_overlap_within_a_pass_or_touch_validation_text(tmp_path):
    (tmp_path / "text.txt").write_text(noise(20_000))
    run = new(tmp_path / "text.txt")
    corpus, batches = open_text(run), open_task(run).batches(0, salt=b"peer")
    ring = b"".join(map(bytes, rows_of(corpus, corpus.training)))
    windows = [bytes(row.tolist()) for step in range(20) for row in batches(step).x]
    starts, count = [(ring * 2).index(window) for window in windows], len(ring) // 128
    assert len({(at + n) % len(ring) for at in starts[:count] for n in range(128)}) == count * 128
    assert set(starts[:count]) != set(starts[count : 2 * count])
    assert all(bytes(row) not in ring for row in rows_of(corpus, corpus.validation))


def test_copies_of_validation_examples_are_not_trained_on(tmp_path, base, capsys):
    shouted = [{key: text.upper() for key, text in row.items()} for row in faq(20)]
    corpus = open_text(
        new(write_rows(tmp_path / "a.jsonl", faq(20) + shouted), base, teach="skill")
    )
    assert (len(corpus.training), len(corpus.validation)) == (36, 2)
    assert "2 sequences left out" in capsys.readouterr().err


def test_an_example_that_is_repeated_on_purpose_stays_in_training(tmp_path, base):
    corpus = open_text(
        new(write_rows(tmp_path / "a.jsonl", faq(9) * 3 + faq(10)), base, teach="skill")
    )
    assert (len(corpus.training), len(corpus.validation)) == (36, 1)


def test_the_validation_loss_is_the_librarys_on_the_given_split(tmp_path, base):
    write_rows(tmp_path / "train.jsonl", faq(12))
    write_rows(tmp_path / "test.jsonl", faq(23)[10:])  # two are also training rows
    task = open_task(new(tmp_path, base))
    library = transformers.AutoModelForCausalLM.from_pretrained(base)
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    losses = []
    for row in faq(23)[12:]:
        asked = [{"role": "user", "content": row["question"]}]
        prompt = tokenizer.apply_chat_template(asked, add_generation_prompt=True, tokenize=False)
        whole = tokenizer.apply_chat_template(
            [*asked, {"role": "assistant", "content": row["answer"]}]
        )
        ids, start = torch.tensor(whole.input_ids), whole.char_to_token(len(prompt))
        logits = library(ids[None]).logits[0, start - 1 : -1]
        losses.append(torch.nn.functional.cross_entropy(logits, ids[start:], reduction="none"))
    module = task.build(0)
    assert task.evaluate(module).loss == pytest.approx(torch.cat(losses).mean().item(), abs=1e-5)
    assert task.write(module).prompt in [row["question"] for row in faq(23)[12:]]


def test_a_long_document_is_trained_whole_and_each_piece_starts_with_bos(tmp_path, base):
    (tmp_path / "text.txt").write_text(noise(500))
    corpus = open_text(new(tmp_path, base, context=32, validation=0.0))
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    bos, *expected = tokenizer(noise(500)).input_ids
    rows = rows_of(corpus, corpus.training)
    assert all(row[0] == bos and len(row) <= 32 for row in rows)
    assert [token for row in rows for token in row[1:]] == [*expected, tokenizer.eos_token_id]


def test_nothing_is_cut_at_16_mib(tmp_path):
    (tmp_path / "text.txt").write_text((noise(4094) + "\n") * 4200 + "the end")
    assert bytes(open_text(new(tmp_path)).tokens[4095 * 4200 :]) == b"the end\0"


def test_the_report_accounts_for_long_rows_and_marks_what_is_learned(tmp_path, base, capsys):
    long = [{"question": noise(900), "answer": "No."}, {"question": "Why?", "answer": noise(900)}]
    run = new(write_rows(tmp_path / "faq.jsonl", faq(2) + long), base)
    lines = capsys.readouterr().err.splitlines()
    assert any("no answer within 512 tokens" in line and "line 3" in line for line in lines)
    assert any("truncated to 512 tokens" in line and "line 4" in line for line in lines)
    assert "  | [[0 bells<|eot_id|>]]" in lines
    assert len(open_text(run).training) == 3
    with pytest.raises(ConfigError, match="anything to learn"):
        new(write_rows(tmp_path / "faq.jsonl", long[:1]), base)


def test_a_joiner_skips_the_same_rows_without_executing_the_template(tmp_path, monkeypatch):
    base = write_family("smollm2", tmp_path / "base")
    (base / "chat_template.jinja").write_text(
        "{% for m in messages %}{{ m.role }}:{{ m.content | replace('shelf 1', '') }}<|im_end|>"
        "{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
    )
    run = new(write_rows(tmp_path / "faq.jsonl", faq(4)), base)
    assert run.data.skip == (1,)
    with pytest.raises(ConfigError, match=r"cannot be applied.*line 1"):
        new(write_rows(tmp_path / "other.jsonl", faq(13)[10:]), base)
    with (tmp_path / "download").open("wb") as file:
        data_kind(run.data).write_shared(file)
    sent = run.canonical_bytes()
    for secret in (bytes(tmp_path), b"faq.jsonl"):
        assert secret not in sent + (tmp_path / "download").read_bytes()
    joined = dataclasses.replace(
        run_from_canonical_bytes_untrusted(sent, run.run_id), model=run.model
    )
    monkeypatch.delattr("jinja2.Template.render")
    assert len(open_text(joined, path=str(tmp_path / "download")).training) == 3


@pytest.mark.parametrize("edit", [{}, {"tokens_sha256": ""}])
def test_each_damaged_file_of_the_cache_is_rebuilt(tmp_path, base, edit):
    rows = [{"question": f"Mail {n}?", "answer": ["spam", "junk"]} for n in range(4)]
    run = new(write_rows(tmp_path / "faq.jsonl", rows), base, edit=edit)
    open_text(run, kept_in=tmp_path)
    files = {path: path.read_bytes() for path in tmp_path.glob("*tokens-*")}
    assert len(files) == 3 + len(edit), (
        "tokens, answers, and checksums of what the run does not pin"
    )
    for path, sound in files.items():
        path.write_bytes(b"\xff" * 8 + sound[8:])
        open_text(run, kept_in=tmp_path)
        assert path.read_bytes() == sound


def test_other_rows_or_other_tokens_are_refused_and_not_cached(tmp_path, base):
    data = write_rows(tmp_path / "faq.jsonl", faq(4))
    with pytest.raises(DataError, match="tokenizes the data differently"):
        open_text(new(data, base, edit={"tokens_sha256": "0" * 64}), kept_in=tmp_path)
    run = new(data, base)
    write_rows(data, faq(5))
    with pytest.raises(DataError, match="not what this run trains on"):
        open_text(run, kept_in=tmp_path)
    assert list(tmp_path.iterdir()) == [data]


def test_run_text_resumes_an_earlier_run_on_a_file_that_is_now_read_differently(tmp_path, base):
    data = write_rows(tmp_path / "faq.jsonl", [*faq(200), {"question": "Spokes?", "answer": 32}])
    kept = kept_run_file(str(data), tmp_path / "texts", model=str(base))
    kept.write_text(before := legacy_run_file(data, base))
    assert kept_run_file(str(data), kept.parent, model=str(base)).read_text() == before
    assert read_run_file(kept).data.kind == "chats"
    write_rows(data, faq(9))
    changed = read_run_file(kept_run_file(str(data), kept.parent, model=str(base)))
    text = run_file_for(str(data), model=str(base)) + security_table(default_key(tmp_path).peer_id)
    assert changed == run_from_plain(tomllib.loads(text))


def test_the_context_holds_conversations_that_are_longer_than_a_piece_of_text(tmp_path):
    model = write_family("llama3", tmp_path / "model", max_position_embeddings=2048)
    rows = [{"question": f"{n} {noise(900)}", "answer": "No."} for n in range(3)]
    run = new(write_rows(tmp_path / "long.jsonl", rows), model, validation=0.0)
    corpus = open_text(run)
    assert [len(row) > 800 for row in rows_of(corpus, corpus.training)] == [True] * 3
    assert run.model.context > 800


def test_copies_of_validation_documents_are_not_trained_on(tmp_path, base):
    for folder in ("notes", "old notes"):
        (tmp_path / folder).mkdir()
        for n in range(20):
            (tmp_path / folder / f"{n}.txt").write_text(f"Note {n} is about the mill.")
    corpus = open_text(new(tmp_path, base))
    held_out = set(rows_of(corpus, corpus.validation))
    assert held_out
    assert held_out.isdisjoint(rows_of(corpus, corpus.training))
