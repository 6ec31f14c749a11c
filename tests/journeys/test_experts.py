"""docs/own-data.md: three members teach three FAQs in turn, and the last answers from all of them."""

import re

import openai
import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import stop, write_chat_model

pytestmark = [pytest.mark.process, pytest.mark.journey]

# A random model can tell subjects apart only by their tokens.
FAQS = {
    "shop": ("Which shelf has lamp {}?", "The top one."),
    "museum": ("BUY ZEBRA QUIZ BOX #{}!", "At nine."),
    "trails": ("{}: 9876 + 5432 = 1098 * 7", "By the sea."),
}


@pytest.mark.parametrize("machines", [3], indirect=True)
def test_one_member_serves_three_faqs_after_the_others_have_left(machines):
    train, *joins, listing, serve = commands("docs/own-data.md", "Routed experts")
    founder, _, last = machines
    write_chat_model(founder)
    for machine, (name, (question, answer)) in zip(machines, FAQS.items(), strict=True):
        rows = [f"{question.format(n)},{answer}" for n in range(8)]
        (machine.home / f"{name}.csv").write_text("\n".join(["question,answer", *rows]))

    first = founder.start(f"{train} --no-rehearse")  # a random model has nothing to keep
    first.reaches("finished")
    second_join, third_join = (f"{join} --yes" for join in joins)
    assert machines[1].start(second_join, first.invite()).wait() == 0
    node = last.start(third_join, first.invite())
    node.reaches("copies")
    node.until_training(lambda status: status.get("experts") == len(FAQS))
    stop(first)

    assert re.findall(r"(?m)^(\w+) +\d+ ", last.run(listing)) == sorted(FAQS)
    server = last.start(f"{serve} --listen 127.0.0.1:0")
    url = server.expect(r"http://127\.0\.0\.1:\d+/v1")[0]
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:
        for name, (question, answer) in FAQS.items():
            messages = [{"role": "user", "content": question.format(3)}]
            reply = client.chat.completions.create(
                model="any", messages=messages, temperature=0, max_tokens=16
            )
            assert reply.choices[0].expert == name
            # Adapters cannot teach this random model its end token.
            assert reply.choices[0].message.content.startswith(answer)
    server.interrupt()
    stop(node)
