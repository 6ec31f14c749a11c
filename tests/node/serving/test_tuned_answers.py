"""A result answers as it was scored: greedily if answers are right or wrong, and with its special tokens."""

from dataclasses import replace

import pytest

from murmura.node.commands.cli.entry import run as murmura
from murmura.node.commands.results.stages import Stages
from murmura.node.http.completions.choices import choices_of
from murmura.node.http.completions.requests import chat_request
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.node.serving.server import opened
from testkit.swarm.data.corpus.runs import faq, moods, new, write_rows
from testkit.swarm.export.models import perturbed, trained
from testkit.swarm.huggingface.folders import LETTER, RESERVED, make_reserved, transformers
from testkit.swarm.huggingface.published import update_json
from tests.node.serving.commands import cli as cli

SAMPLING = {"temperature": 1.5, "top_p": 0.9}
SUMS = [{"prompt": f"Calculate {n} + {n}.", "answer": f"{2 * n}"} for n in range(40)]
LETTERS = [{"prompt": f"Write letter {n}.", "answer": f"{n} {LETTER}"} for n in range(40)]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = make_reserved(tmp_path_factory.mktemp("base"), initializer_range=0.2)
    update_json(folder / "generation_config.json", SAMPLING | {"do_sample": True})
    return folder


@pytest.fixture(scope="module")
def classifier(base, tmp_path_factory):
    folder = tmp_path_factory.mktemp("classifier")
    data = write_rows(folder / "moods.jsonl", moods(80))
    run = new(data, base, rank=8, lr=0.01)
    save_model(folder / "tuned", run, trained(run, 100).parameters(), describe(run, 1))
    return folder / "tuned"


def served(model, question, **body):
    messages = [{"role": "user", "content": question}]
    request = chat_request({"messages": messages, "max_tokens": 8, "seed": 1, **body})
    return "".join(choices_of(request, model)[0].completion)


@pytest.mark.parametrize(
    ("rows", "is_greedy"),
    [(moods(40, ("yes", "no")), True), (faq(8), True), (SUMS, True), (LETTERS, False)],
    ids=["labels", "facts", "short answers", "free-form"],
)
def test_exports_and_stages_are_greedy_if_the_score_counts_right_answers(
    tmp_path, base, rows, is_greedy
):
    run = new(write_rows(tmp_path / "rows.jsonl", rows), base, rank=2)
    expected = {"temperature": 0.0} if is_greedy else SAMPLING
    for name in ("adapters", "merged"):
        path = tmp_path / name
        save_model(path, run, perturbed(run, 1)[0], describe(run, 1), merge=name == "merged")
        assert opened(path).sampling == expected
        config = transformers.GenerationConfig.from_pretrained(path)
        assert bool(config.do_sample) != is_greedy
        config.validate(strict=True)
    assert Stages(None, run, run.model.vocabulary, 0).source().model.sampling == expected


def test_a_stored_run_on_facts_is_greedy_without_the_key(tmp_path, base):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(8)), base)
    assert replace(run, training=replace(run.training, greedy=False)).is_greedy


def test_every_command_is_greedy_unless_it_is_given_a_temperature(tmp_path, base, cli, capsys):
    run = new(write_rows(tmp_path / "faq.jsonl", faq(8)), base, rank=2)
    save_model(path := tmp_path / "tuned", run, perturbed(run, 1)[0], describe(run, 1))

    def chatted(*options):
        return cli("chat", path, "--max-tokens", 8, "--seed", 1, *options).stdout

    def generated(*options):
        assert murmura(["generate", str(path), "Hi", "--length=16", "--seed=1", *options]) == 0
        return capsys.readouterr().out

    for answer in (chatted, generated):
        assert answer() == answer("--temperature=0") != answer("--temperature=2")
    model = opened(path)
    greedy = served(model, "Hi", temperature=0)
    assert served(model, "Hi") == greedy != served(model, "Hi", temperature=2)


def test_special_tokens_in_answers_are_shown_but_the_stop_token_is_not(classifier, cli):
    assert cli("chat", classifier, typed="90 good\n").stdout.strip() == RESERVED[0]
    assert served(opened(classifier), "91 bad").strip() == RESERVED[1]


def test_special_tokens_in_answers_are_scored(classifier, cli, tmp_path):
    data = write_rows(tmp_path / "rows.jsonl", moods(92, [RESERVED[0]] * 2)[90:])
    said = cli("eval", classifier, data, "--max-tokens", 4).stdout
    assert "1 of 2 right" in said
    assert f"expected  {RESERVED[0]}\n  answer    {RESERVED[1]}" in said
