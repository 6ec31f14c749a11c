"""When a request to the Hub is repeated."""

from email.utils import formatdate

import pytest

from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.hub.repository import HubRepository
from testkit.fakes.local_hub import COMMIT, MODEL

LIMITED = {"RateLimit": '"resolvers";r=0;t=250'}


def read(client):
    repository = HubRepository("model", MODEL, COMMIT, client=client)
    return b"".join(repository.blocks("model.safetensors", range(10**9)))


@pytest.mark.parametrize(
    ("headers", "wait_s"),
    [
        (LIMITED, 250),
        ({"Retry-After": "7"}, 7),
        (LIMITED | {"Retry-After": "7"}, 250),
        ({"RateLimit": '"api";r=9;t=200, "resolvers"; r=0; t=30'}, 30),
        ({"RateLimit": '"api";r=0;t=' + "9" * 500}, 300),
        ({"Retry-After": formatdate(2**33, usegmt=True)}, 300),
        ({"Retry-After": formatdate(0, usegmt=True)}, 1),
        ({"RateLimit": "soon", "Retry-After": "-5"}, 1),
        ({}, 1),
    ],
)
def test_a_command_waits_as_long_as_the_hub_states(hub, clock, weights, headers, wait_s):
    hub.refusals = [headers]
    assert read(HubClient()) == weights
    assert clock.pauses_s == [wait_s]


def test_the_commit_and_the_file_list_wait_too_and_the_user_is_told(hub, clock):
    said = []
    hub.refusals = [LIMITED]
    repository = HubRepository("model", MODEL, "", client=HubClient(say=said.append)).pinned()
    hub.refusals = [LIMITED]
    assert "config.json" in repository.files(recursive=False)
    assert [line.partition(":")[0] for line in said] == ["Retrying in 250 s"] * 2


def test_a_command_gives_up_after_growing_pauses(hub, clock):
    hub.refusals = [{}] * 9
    with pytest.raises(HubError, match="429"):
        read(HubClient())
    assert clock.pauses_s == [1, 4, 15, 60]


def test_neither_missing_consent_nor_an_unavailable_hub_delays_a_command(hub, clock):
    repository = HubRepository("model", MODEL, COMMIT, False, HubClient(say=print))
    hub.is_gated = True
    with pytest.raises(HubError, match="gated"):
        next(repository.blocks("config.json", range(2)))
    hub.is_down = True
    with pytest.raises(HubError, match="503"):
        repository.commit()
    assert not clock.pauses_s


def test_a_node_does_not_wait_and_sends_nothing_until_the_limit_ends(hub, clock, weights):
    client = HubClient(waits=False)
    hub.refusals = [LIMITED]
    with pytest.raises(HubError, match="429"):
        read(client)
    clock.sleep(249)
    with pytest.raises(HubError, match="rate limit"):
        read(client)
    assert not hub.downloads
    clock.sleep(1)
    assert read(client) == weights


def test_a_download_that_advances_resumes_at_once_in_whole_blocks(hub, clock, weights):
    hub.bytes_left = 300_000
    blocks = []
    for block in HubRepository("model", MODEL, COMMIT).blocks(
        "model.safetensors", range(len(weights)), 100_000
    ):
        hub.bytes_left = 300_000
        blocks.append(block)
    assert b"".join(blocks) == weights
    assert set(map(len, blocks)) == {100_000}
    assert len(hub.downloads) > 10
    assert not clock.pauses_s
