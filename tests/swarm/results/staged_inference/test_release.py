"""The check that a host's release can evaluate."""

import random
from unittest.mock import AsyncMock, MagicMock

import trio

from murmura.swarm.results.staged_inference import client


def test_a_host_that_states_no_version_is_asked_once(monkeypatch):
    status = MagicMock(ask=AsyncMock(return_value=MagicMock(software=None)))
    generate = MagicMock(exchange=AsyncMock(return_value=MagicMock(tensors=())))
    monkeypatch.setattr(client, "STATUS", status)
    monkeypatch.setattr(client, "GENERATE", generate)
    monkeypatch.setattr(client, "is_evaluation", lambda call: True)
    parts = ("me", "caller", "shapes", "swarm", "serve_locally", "deadlines")
    asking = client.GenerationClient(**{part: MagicMock() for part in parts}, rng=random.Random(0))
    for _ in range(3):
        trio.run(lambda: asking.call("host", object(), deadline_s=1.0))
    assert (status.ask.await_count, generate.exchange.await_count) == (1, 3)
