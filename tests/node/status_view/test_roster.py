"""The roster, as `status` and `top` show it."""

from datetime import datetime

import pytest

from murmura.node.commands.cli.commands.top import table_lines
from murmura.node.commands.cli.render import status_lines
from murmura.node.stored.status_view.view import view_of
from tests.node.cli.samples import PEER, serving_status


@pytest.fixture
def status():
    status = serving_status()
    status["time"] = "2027-01-08T12:00:00.000Z"
    status["run"] |= {"mode": "gossip", "seconds_left": 22 * 3600}
    totals = {PEER: 900, "bob": 800, "cat": 700, "dan": 600, "eve": 500}
    work = [
        {"peer_id": peer, "name": None, "accepted": n, "unconfirmed": 0, "per_second": 2.5}
        for peer, n in totals.items()
    ]
    members = [{"peer_id": "bob", "role": "spare\x1b"}, {"peer_id": "cat", "role": "trains"}]
    status["services"] = {
        "gossip": {"up": True, "in_run": True, "step": 9, "role": "trains", "members": members},
        "contributions": {"unit": "tokens", "contributors": work},
        "presence": {
            "absent": [{"peer_id": "cat"}],
            "last_contacts": [{"peer_id": "cat", "seconds_ago": 10_800, "may_be_further": False}],
            "left": [{"peer_id": "dan", "seconds_ago": 130}],
        },
    }
    return status


def test_status_and_top_show_the_same_members(status):
    lines = [line[11:] for line in status_lines(status) if "tokens" in line]
    assert lines == [
        "attic: trains, 2.5 tokens/s, 900 tokens",
        r"bob: spare\x1b, 2.5 tokens/s, 800 tokens",
        "cat: last seen 3 h 0 min ago, 700 tokens",
        "dan: left 2 min ago, 600 tokens",
        "eve: not connected, 500 tokens",
    ]
    nodes = [{"address": "/p2p/dan", "status": None, "problem": "has left"}]
    table = [" ".join(line.split()) for line in table_lines(nodes, {}, view_of(status).roster)]
    assert "dan left 2 min ago 600 tokens" in table
    assert "cat last seen 3 h 0 min ago 700 tokens" in table
    assert table[-1].startswith("ends about ")


@pytest.mark.parametrize(
    ("share", "text"), [(None, []), (0.0, ["would not make"]), (0.33, ["save about 33% of"])]
)
def test_it_says_whether_another_machine_would_help(status, share, text):
    status["services"]["gossip"]["another_machine_saves"] = share
    lines = [line for line in status_lines(status) if line.startswith("more help")]
    assert all(part in line for part, line in zip(text, lines, strict=True))


@pytest.mark.parametrize(
    ("peer", "begin_h", "end_h"),
    [("cat", 22, 16), ("cat", 11, 22), ("dan", 22, 22), ("bob", 22, 22), (PEER, 11, 28)],
)
def test_the_end_allows_for_the_hours_of_those_who_will_train(status, peer, begin_h, end_h):
    """At noon, `cat` is expected back only if it is outside its hours."""
    status["services"]["gossip"]["members"][0]["role"] = "spare"
    hours = [{"peer_id": peer, "minutes_utc": [[60 * begin_h, 60 * 5]]}]
    status["services"]["presence"]["hours"] = hours
    now_s = datetime.fromisoformat(status["time"]).timestamp()
    assert view_of(status).roster.ends_unix_s == now_s + 3600 * end_h
