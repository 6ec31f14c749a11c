"""What a person reads."""

from __future__ import annotations

import copy
from dataclasses import replace

import pytest

from murmura.node.commands.cli.render import status_lines
from murmura.node.daemon.monitoring.brief import progress_bar
from murmura.node.stored.status_view.view import view_of
from murmura.protocols.shown import duration
from tests.node.cli.samples import PEER, SLOW_PEER, STAGES, STATUS


def test_the_first_screen_says_how_training_goes_who_is_here_and_what_is_wrong() -> None:
    assert list(status_lines(STATUS)) == [
        "training   no: no peer for 31 s",
        "loss       2.346",
        "members    attic, alone for 31 s, clock off by -0.7 s",
        "traffic    1.5 GB sent and 900.0 MB received in the last 15 min 2 s",
        "run        try abababab pipeline",
        "model      owner/tiny",
        "data       faq.csv",
        "state      isolated for 1 min 2 s: no peer for 31 s",
        "problem    isolated: no peer for 31 s",
        f"           /ip4/198.51.100.9/tcp/4001/p2p/{PEER}: connection refused",
    ]


def test_a_connected_node_does_not_list_the_members_that_have_gone() -> None:
    connected = STATUS | {"healthy": True, "network": STATUS["network"] | {"peers": 1}}
    assert "connection refused" not in "".join(status_lines(connected))


def test_a_node_that_trains_says_how_long_how_good_and_with_whom() -> None:
    report = copy.deepcopy(STATUS)
    others = [f"12D3KooW{letter * 44}" for letter in "AB"]
    report["services"]["pipeline"] |= {
        "up": True, "held_out_loss": 2.5, "members": [{"peer_id": p} for p in (PEER, *others)],
    }  # fmt: skip
    report["network"] |= {"alone_since": None, "names": {others[1]: "cellar\x1b[2J"}}
    assert list(status_lines(report))[:3] == [
        "training   yes, 1 h 0 min left; step 41 of 120",
        "loss       2.346, validation loss 2.5",
        r"members    attic, cellar\x1b[2J, AAAAAAAA, clock off by -0.7 s",
    ]


def test_a_leader_that_waits_for_its_step_still_shows_the_time_left() -> None:
    report = copy.deepcopy(STATUS)
    report["services"]["pipeline"] |= {"up": True, "waiting_for": "3 microbatches"}
    assert next(iter(status_lines(report))) == (
        "training   waiting for 3 microbatches; 1 h 0 min of training left; step 41 of 120"
    )


def test_a_pipeline_shows_its_stages_and_names_the_slow_member() -> None:
    report = copy.deepcopy(STATUS)
    report["services"]["pipeline"] |= STAGES
    report["network"]["names"] = {SLOW_PEER: "cellar\x1b"}
    assert list(status_lines(report))[3:7] == [
        "stage 0    attic: layers 0-11, busy 40%, exists only once, not audited",
        r"stage 1    cellar\x1b: layers 12-23, busy 40%, uploading 90%, 1 copy of step 40, not audited",
        r"bottleneck the link of cellar\x1b",
        "advice     use `murmura amend --recut`",
    ]


def test_what_a_model_writes_is_shown_as_text() -> None:
    report = copy.deepcopy(STATUS)
    sample = {"step": 40, "prompt": "Dear", "text": "friend,\x1b[2J \u202eolleh"}
    report["services"]["pipeline"]["sample"] = sample
    assert r"sample     Dear | friend,\x1b[2J \u202eolleh (step 40)" in status_lines(report)


@pytest.mark.parametrize(
    ("way", "shown"),
    [
        ("yes", "yes"),
        ("by port mapping", "by port mapping"),
        ("through members", "through 3 members"),
        ("no", "no; `murmura doctor` suggests a fix"),
    ],
)
def test_a_node_says_how_others_reach_it_and_whom_it_reaches_through_others(
    way: str, shown: str
) -> None:
    report = copy.deepcopy(STATUS)
    other = f"12D3KooW{'A' * 44}"
    report["services"]["pipeline"]["members"] = [{"peer_id": other}]
    report["network"] |= {
        "alone_since": None, "reachable": way, "reachable_through": 3, "relayed_peers": [other],
    }  # fmt: skip
    assert list(status_lines(report))[2:4] == [
        "members    attic, AAAAAAAA (relayed), clock off by -0.7 s",
        f"reachable  {shown}",
    ]


def test_everything_is_there_for_those_who_look_for_a_fault() -> None:
    lines = list(status_lines(STATUS, everything=True))
    for line in (
        f"node       {PEER}",
        "joining    members known 3",
        "pipeline   down, restarted 2 times, stage 1, step 41, steps 120, loss 2.346, "
        "tokens per second 15,080, members by stage 2/2/1",
        "resources  memory 200 MB of 512 MB, 3 threads, nice 5, 30 of 20000 files, "
        "loop lag p99 3.2 ms",
        f"address    /ip4/203.0.113.7/tcp/4001/p2p/{PEER}",
        "version    0.1.0, up 15 min 2 s, process 4711",
    ):
        assert line in lines


def test_a_node_without_its_run_file_yet_says_so() -> None:
    report = copy.deepcopy(STATUS)
    report["run"] |= {"name": None, "mode": None}
    assert "run        (not fetched yet) abababab" in list(status_lines(report))


def test_a_problem_is_one_line() -> None:
    report = {
        **STATUS,
        "unhealthy_reasons": ["service pipeline is down: no stage 7\n  try another"],
    }
    assert "problem    service pipeline is down: no stage 7 try another" in list(
        status_lines(report)
    )


@pytest.mark.parametrize(("step", "count"), [(None, ""), (0, "0/45, "), (22, "22/45, ")])
def test_the_progress_bar_counts_only_known_steps(step, count) -> None:
    view = view_of(STATUS)
    view = replace(view, figures=replace(view.figures, step=step, steps=45))
    assert progress_bar(view).endswith(f"] {count}no peer for 31 s")


def test_the_progress_bar_shows_a_load_unless_the_node_trains() -> None:
    view = view_of(STATUS)
    assert progress_bar(view, 0.25) == "[###---------] loading the model, 25%"
    view = replace(view, activity=replace(view.activity, word="training"))
    assert progress_bar(view, 0.25) == progress_bar(view)


def test_details_omit_empty_values_and_keep_zeros() -> None:
    report = copy.deepcopy(STATUS)
    report["services"]["new"] = {"up": True, "restarts": 0, "a": "", "b": [], "c": 0, "d": False}
    assert "new        c 0, d no" in list(status_lines(report, everything=True))


def test_keys_of_a_later_daemon_do_not_disturb() -> None:
    report = copy.deepcopy(STATUS)
    report["surprise"] = {"x": 1}
    report["services"]["new"] = {"up": True, "restarts": 0, "odd": [1, 2], "even": {"a": 1}}
    assert "new        odd 1/2" in list(status_lines(report, everything=True))


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.4, "0 s"), (59.9, "59 s"), (200, "3 min 20 s"), (18720, "5 h 12 min"), (273600, "3 d 4 h")],
)
def test_durations_are_said_as_people_do(seconds: float, text: str) -> None:
    assert duration(seconds) == text


def test_a_node_that_has_a_page_says_where() -> None:
    report = copy.deepcopy(STATUS)
    report["network"]["http"] = {"address": "127.0.0.1:4002", "connections": 0}
    assert "page       http://127.0.0.1:4002/" in list(status_lines(report))


def test_contributions_and_the_latest_amendment_are_shown() -> None:
    report = copy.deepcopy(STATUS)
    row = {"peer_id": PEER, "name": "a\x1b", "accepted": 4096, "unconfirmed": 64}
    applied = [{"number": n, "step": 1000 * n, "summary": "more steps"} for n in (1, 2)]
    report["services"]["contributions"] = {"unit": "tokens", "contributors": [row]}
    report["services"]["amendments"] = {"applied": applied}
    assert list(status_lines(report))[3:5] == [
        "work       attic: 4,160 tokens (64 unconfirmed)",
        "amendment  2 at step 2,000: more steps",
    ]
    row["accepted"] = 0
    assert "work       attic: 64 tokens (self-reported)" in status_lines(report)


def test_a_suspended_member_is_named() -> None:
    report = copy.deepcopy(STATUS)
    row = {"peer_id": "12D3", "reason": "its update is far too large", "suspended_rounds": 3}
    report["services"]["pipeline"]["suspects"] = [row]
    report["network"]["names"] = {"12D3": "attic"}
    line = "suspect    attic (12D3): its update is far too large; suspended, rounds left: 3"
    assert line in status_lines(report)


def test_a_refused_neighbour_is_named() -> None:
    report = copy.deepcopy(STATUS)
    report["services"]["pipeline"]["suspects"] = [{"peer_id": "12D3", "reason": "why"}]
    assert "suspect    12D3: why; this node refuses its models" in status_lines(report)


@pytest.mark.parametrize(
    ("facts", "healthy", "word"),
    [
        ({}, True, "training"),
        ({"waiting_for": "the other members' updates"}, True, "training"),
        ({"waiting_for": "stage 2"}, False, "waiting"),
        ({"waiting_for": "2 more peers before starting", "step": 0}, True, "waiting"),
        ({"role": "standby"}, True, "spare"),
        ({"role": "spare"}, True, "spare"),
        ({"role": "helps", "in_run": False}, True, "helping"),
        ({"finished": True}, True, "finished"),
    ],
)
def test_the_state_says_what_a_serving_node_does(facts: dict, healthy: bool, word: str) -> None:
    report = copy.deepcopy(STATUS) | {"healthy": healthy}
    report["life"] |= {"state": "serving", "reason": "pipeline: has loaded the model"}
    report["services"]["pipeline"] |= {"up": True, "in_run": True} | facts
    assert f"state      {word}; active for 1 min 2 s" in status_lines(report)


def test_the_score_and_both_samples_are_shown() -> None:
    report = copy.deepcopy(STATUS)
    report["services"]["pipeline"] |= {
        "answers": {"step": 40, "taught": {"asked": 12, "right": 11, "rows": 40}, "held_out": None},
        "sample": {"step": 40, "prompt": "Who?", "text": "Ann"},
        "taught_sample": {"step": 40, "prompt": "When?\x07", "text": "At nine\x1b[2J"},
    }
    assert list(status_lines(report))[2:5] == [
        "answers    11 of 12 taught rows right (28 more not asked); `murmura eval --limit 0` asks all rows",
        "sample     held out: Who? | Ann (step 40)",
        r"sample     taught: When?\x07 | At nine\x1b[2J (step 40)",
    ]


@pytest.mark.parametrize("answers", [None, {"step": 4}, {"step": 4, "later": 1}])
def test_a_missing_score_has_no_line(answers: dict | None) -> None:
    report = copy.deepcopy(STATUS)
    report["services"]["pipeline"] |= {"answers": answers, "taught_sample": None}
    assert list(status_lines(report)) == list(status_lines(STATUS))
