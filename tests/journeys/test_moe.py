"""docs/pretraining.md: two nodes share a mixture's experts, and either can use the result."""

import json
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import finish, stop
from tests.journeys.corpus import transformers_loss, write_corpus

pytestmark = pytest.mark.process


def test_two_machines_train_a_mixture_that_neither_holds(machines):
    page = "docs/pretraining.md"
    train, join, experts = commands(page, "A large mixture")
    founder, joiner = machines
    text = write_corpus(founder.home / "corpus")

    small = train.replace("150M --moe 16", "100k --moe 4 --passes 0.2 --batch 8")
    first = founder.start(small.replace("--members 3", "--members 2 --stay"))
    second = joiner.start(f"{join} --yes --stay", first.invite())
    reported = finish(first, second, tolerance=0.003)  # each rounds the other's experts to 8 bits

    for machine in machines:
        status = machine.training()
        assert status["experts_hosted"] == status["experts"] // 2
        assert status["parameters_in_memory"] < 0.7 * status["parameters"]
    assert "ffn1" in founder.run(experts)
    first.expect("Saved: ")
    continued = founder.run("murmura generate model/ 'Dear friend,' --temperature 0")
    assert json.loads(founder.run("murmura eval model/ corpus/1.parquet --limit 2 --json"))["text"]
    assert "apples" in joiner.run("echo Dear friend, | murmura chat --temperature 0")
    server = joiner.start("murmura serve --listen 127.0.0.1:0")
    url = server.expect(r"(http://127\.0\.0\.1:\d+)\D")[1]
    body = json.dumps({"prompt": "Dear friend,", "temperature": 0}).encode()
    request = Request(f"{url}/v1/completions", body, {"Content-Type": "application/json"})
    with build_opener(ProxyHandler({})).open(request) as response:
        assert "apples" in json.load(response)["choices"][0]["text"]
    server.interrupt()
    stop(first, second)
    assert transformers_loss(founder, text) == pytest.approx(reported, rel=0.01)
    assert "the apples are ripe" in continued
