"""The table of many nodes: what they say of themselves is text, and who does not answer has a row too."""

from __future__ import annotations

from typing import Any

from rich.console import Console

from murmura.node.commands.cli.commands.top import Speed, live_table, table_lines

ALICE = "/ip4/192.0.2.1/tcp/4001/p2p/12D3KooWAliceAlice"
BOB = "/ip4/192.0.2.2/tcp/4001/p2p/12D3KooWBobBobBob"


def row(address: str, **facts: Any) -> dict[str, Any]:
    status = {
        "state": "serving",
        "state_seconds": 65.0,
        "run_name": "try",
        "mode": "pipeline",
        "role": "stage 1",
        "step": 41,
        "peers": 3,
    }
    return {"address": address, "status": status | facts, "problem": None}


def test_each_node_has_a_line_whether_it_answers_or_not() -> None:
    gone = {"address": BOB, "status": None, "problem": "no response from 192.0.2.2 port 4001"}
    assert table_lines([row(ALICE), gone], {ALICE: 12.0}) == [
        "node      state                                 for        run  mode      role     step  steps/min  peers",
        "iceAlice  active                                1 min 5 s  try  pipeline  stage 1  41    12.0       3",
        "BobBobBob"[-8:] + "  no response from 192.0.2.2 port 4001",
    ]


def test_a_private_run_shows_that_the_node_is_up() -> None:
    facts = dict.fromkeys(
        ("state", "state_seconds", "run_name", "mode", "role", "step", "peers"), None
    )
    assert "its run is private" in table_lines([row(ALICE, **facts)], {})[1]


def test_what_a_node_says_of_itself_cannot_move_the_cursor() -> None:
    lines = table_lines([row(ALICE, run_name="\x1b[2Jx\nmurmura", role="\u202e")], {})
    assert len(lines) == 2
    assert "\\x1b[2Jx\\nmurmura" in lines[1]
    assert "\x1b" not in lines[1]


def test_speed_is_since_first_seen_and_begins_anew_when_a_step_goes_back() -> None:
    speed = Speed()
    assert speed.saw([row(ALICE, step=10)], 0.0) == {}
    assert speed.saw([row(ALICE, step=20)], 60.0) == {ALICE: 10.0}
    assert speed.saw([row(ALICE, step=5)], 120.0) == {}
    assert speed.saw([row(ALICE, step=6)], 180.0) == {ALICE: 1.0}


def test_a_node_is_named_and_its_contribution_comes_from_the_others() -> None:
    def table(alice: int, bob: int) -> dict[str, Any]:
        counts = {ALICE: alice, BOB: bob}.items()
        rows = [{"peer_id": who.rpartition("/")[2], "accepted": n} for who, n in counts]
        return {"unit": "tokens", "contributors": rows}

    alice = row(ALICE, run="ab", name="attic\x1b", contributions=table(10**9, 2000))
    bob = row(BOB, run="ab", contributions=table(1000, 10**9))
    lines = table_lines([alice, bob], {})
    assert [line.split("  ")[-1] for line in lines] == ["accepted", "1,000 tokens", "2,000 tokens"]
    assert lines[1].startswith("attic\\x1b ")


def test_the_screen_of_64_nodes_fits_and_has_those_that_need_attention() -> None:
    rows = [row(f"/p2p/peer{n:04}", name=f"[b]workstation-{n}") for n in range(64)]
    rows[50]["status"]["state"] = "paused"
    rows[60] |= {"status": None, "problem": "no response"}
    console = Console(width=80, color_system=None)
    with console.capture() as captured:
        console.print(live_table(rows, {}, 80, 24))
    title, _, own, paused, *others, silent, more = captured.get().splitlines()
    assert title == "63 of 64 nodes responding; 62 active, 1 paused; try pipeline"
    assert own.startswith("[b]workstation-0 ")
    assert paused.split()[:2] == ["[b]workstation-50", "paused"]
    assert len(others) == 18
    assert (silent, more) == ("peer0060 no response", "43 more; `murmura top --once` lists them")
