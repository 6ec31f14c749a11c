"""The page in a real browser: what a person sees at the width of a desktop and of a phone, and what a hostile name can do."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable
from typing import Any

import pytest

from murmura.node.http.access import Access
from murmura.node.http.app import Shown, build_app
from tests.node.cli.samples import (
    NOTICES,
    PEER,
    SLOW_PEER,
    STAGES,
    STATUS,
    paused_status,
    serving_status,
    troubled_status,
)
from tests.node.http.serving import serving

pytestmark = [pytest.mark.guard, pytest.mark.process]

MARKUP = "<img src=x onerror=\"document.title='owned'\"><script>document.title='owned'</script>"
OTHERS = [f"12D3KooW{letter * 40}" for letter in "ABC"]
TRAINING: dict[str, Any] = {
    "in_run": True,
    "role": "stage 1",
    "step": 41,
    "steps": 120,
    "loss": 2.5,
    "held_out_loss": None,
    "samples_per_second": 80.0,
    "peers": 4,
    "resting": False,
    "waiting_for": None,
    "up": True,
    "restarts": 0,
    "last_error": None,
}
SECTIONS: dict[str, dict[str, Any]] = {
    "pipeline": {
        "members_by_stage": [2, 2, 0],
        "members": [
            {"peer_id": peer, "stage": index % 2} for index, peer in enumerate([PEER, *OTHERS])
        ],
    },
    "gossip": {
        "members": [{"peer_id": peer, "models": 3} for peer in OTHERS],
        "accuracy": 96.9,
    },
    "moe": {
        "grid": [2, 4],
        "layers": ["ffn"],
        "members": [{"peer_id": peer} for peer in OTHERS],
        "table": [
            {
                "expert": f"ffn.{index // 4}.{index % 4}",
                "hosts": [OTHERS[index % 3]] if index else [],
                "here": index == 3,
            }
            for index in range(8)
        ],
    },
}
MAP_OF = {"pipeline": ".stage", "gossip": ".ring circle", "moe": ".expert"}
CURVES: dict[str, list[Any]] = {
    "at_s": [0.0, 2.0, 4.0],
    "step": [0, 1, 2],
    "loss": [3.0, 2.0, 1.0],
    "held_out_loss": [3.1, None, 1.1],
    "samples_per_second": [10.0, 11.0, 12.0],
    "peers": [3, 3, 3],
}


def status_of(mode: str, name: str = "try") -> dict[str, Any]:
    status = copy.deepcopy(STATUS)
    status["run"] |= {"mode": mode, "name": name}
    status["services"] = {mode: TRAINING | SECTIONS[mode]}
    return status


def served(status: dict[str, Any], token: str = "") -> contextlib.AbstractContextManager[int]:
    """Serve the read-only page with this status, and yield its port."""
    shown = Shown(
        status=lambda: status,
        history=lambda: CURVES,
        alive=lambda: "",
        ready=lambda: "",
        started=lambda: "",
    )
    return serving(build_app(shown, Access(token=token), cookie="murmura-token"))


@pytest.mark.parametrize("width", [1280, 360])
@pytest.mark.parametrize("mode", sorted(SECTIONS))
def test_the_swarm_is_drawn_and_fits_the_window(opened: Any, mode: str, width: int) -> None:
    with served(status_of(mode)) as port:
        page = opened(f"http://127.0.0.1:{port}/", width)
        page.wait_for_selector(MAP_OF[mode])
        page.wait_for_selector("#loss canvas")
        assert page.locator(MAP_OF[mode]).count() == {"pipeline": 3, "gossip": 4, "moe": 8}[mode]
        assert page.inner_text("#figures .figure >> nth=0") == "41 of 120\nstep"
        assert "isolated" in page.inner_text("#problems")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.errors == []


def test_the_stages_show_their_load_and_the_bottleneck(opened: Any) -> None:
    status = status_of("pipeline")
    status["services"]["pipeline"] |= STAGES
    status["network"]["names"] = {SLOW_PEER: MARKUP}
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        assert "uploading 90%" in page.inner_text(".stage.limiting")
        assert page.inner_text(".finding >> nth=0") == f"Bottleneck: the link of {MARKUP}"
        assert page.errors == []


def test_a_figure_has_its_unit_behind_it(opened: Any) -> None:
    with served(status_of("gossip")) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        page.wait_for_selector(".figure")
        assert "loop lag" not in page.inner_text("main")
        page.click("#internals summary")
        assert "accuracy\n96.9 %" in page.inner_text("#part")
        assert "loop lag\n3.2 ms" in page.inner_text("#machine")


def test_dark_and_light_are_the_viewers_choice(opened: Any) -> None:
    with served(status_of("pipeline")) as port:
        grounds = {
            opened(f"http://127.0.0.1:{port}/", color_scheme=scheme).evaluate(
                "getComputedStyle(document.body).backgroundColor"
            )
            for scheme in ("dark", "light")
        }
    assert len(grounds) == 2


def test_a_name_with_markup_is_a_name(opened: Any) -> None:
    status = status_of("pipeline", MARKUP)
    status["unhealthy_reasons"] = [MARKUP]
    status["services"]["pipeline"]["members"].append({"peer_id": MARKUP, "stage": 0})
    status["services"]["pipeline"]["role"] = MARKUP
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        page.wait_for_selector(".stage")
        assert page.inner_text("#run") == MARKUP
        assert page.inner_text("#problems li") == MARKUP
        assert page.locator("img").count() == 0
        assert page.locator("body script").count() == 0
        assert page.title().startswith("<img")
        assert page.errors == []


def test_nothing_is_fetched_from_elsewhere(opened: Any) -> None:
    with served(status_of("moe")) as port:
        page = opened("about:blank")
        asked: list[str] = []
        page.on("request", lambda request: asked.append(request.url))
        page.goto(f"http://127.0.0.1:{port}/")
        page.wait_for_selector(".expert")
        page.wait_for_selector("#loss canvas")
    assert len(asked) >= 5
    assert all(url.startswith((f"http://127.0.0.1:{port}/", "data:")) for url in asked)


def test_what_a_model_writes_is_text_whatever_it_is(opened: Any) -> None:
    status = status_of("gossip")
    status["services"]["gossip"]["sample"] = {"step": 40, "prompt": "Dear", "text": MARKUP}
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        page.wait_for_selector("#written")
        assert page.inner_text("#written") == MARKUP
        assert page.title() != "owned"


def test_with_the_token_in_the_link_the_page_goes_on_without_it(opened: Any) -> None:
    with served(status_of("pipeline"), token="correct-horse-battery") as port:
        refused = opened(f"http://127.0.0.1:{port}/")
        assert "token" in refused.inner_text("body")
        page = opened(f"http://127.0.0.1:{port}/?token=correct-horse-battery")
        page.wait_for_selector(".stage")
        assert page.url == f"http://127.0.0.1:{port}/"


def test_another_page_cannot_read_the_node(opened: Any) -> None:
    with served(status_of("pipeline")) as port, served(status_of("gossip")) as other:
        page = opened(f"http://127.0.0.1:{other}/")
        read = page.evaluate(
            "url => fetch(url).then(answer => answer.text(), error => 'refused')",
            f"http://127.0.0.1:{port}/api/status",
        )
    assert read == "refused"


@pytest.mark.parametrize("width", [1280, 360])
def test_a_finished_run_shows_its_history_and_contributors(
    opened: Any, monkeypatch: pytest.MonkeyPatch, width: int
) -> None:
    steps = {"join": 0, "amendment": 30, "best": 120}
    marks = [{"kind": kind, "step": step, "text": MARKUP} for kind, step in steps.items()]
    monkeypatch.setitem(CURVES, "marks", marks)
    monkeypatch.setitem(CURVES, "step", [0, 10, 30])
    monkeypatch.setitem(CURVES, "validation", [[0, 3.1], [120, 1.1]])
    status = status_of("gossip")
    status["services"]["gossip"]["finished"] = True
    rows = [
        {"peer_id": peer, "name": MARKUP, "accepted": count, "unconfirmed": alone}
        for peer, count, alone in zip(OTHERS, (1600, 1400, 0), (7000, 0, 0), strict=True)
    ]
    status["services"]["contributions"] = {"unit": "tokens", "contributors": rows}
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/", width)
        page.wait_for_selector("#marks li")
        assert page.inner_text("#state") == "finished"
        plot = page.locator("#loss .u-over").bounding_box()
        for kind, step in steps.items():
            left = page.locator(f"#loss .{kind}").bounding_box()["x"] - plot["x"]
            assert left == pytest.approx(plot["width"] * step / 120, abs=1)
        assert page.locator("#contributors td").all_inner_texts()[:5] == [
            MARKUP,
            "\N{EN DASH}",
            "8,600",
            "7,000",
            "86%",
        ]
        assert page.locator("img").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.errors == []


@pytest.mark.parametrize("width", [1280, 360])
def test_a_run_on_conversations_shows_its_score_samples_and_whole_rate(
    opened: Any, monkeypatch: pytest.MonkeyPatch, width: int
) -> None:
    monkeypatch.setitem(CURVES, "run_samples_per_second", [None, 20.0, 24.0])
    status = status_of("gossip") | {"healthy": True}
    status["life"]["state"] = "serving"
    status["run"]["seconds_left"] = 3599
    status["services"]["gossip"] |= {
        "step": 41_000, "steps": 120_000, "speedup": 1.6, "local_batch": 4, "round_seconds": 2.0,
        "answers": {"step": 9, "taught": {"asked": 12, "right": 11, "rows": 40}, "held_out": None},
        "sample": {"step": 9, "prompt": "Who?", "text": "Ann"},
        "taught_sample": {"step": 9, "prompt": MARKUP, "text": MARKUP},
    }  # fmt: skip
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/", width)
        page.wait_for_selector("#rate canvas")
        assert page.inner_text("#state") == "training"
        assert page.inner_text("#scores") == "taught rows\n11 of 12 right (28 more not asked)"
        assert page.inner_text("#sample") == "held out: Who? Ann"
        assert page.inner_text("#taught") == f"taught: {MARKUP} {MARKUP}"
        assert page.evaluate("charts.rate.plot.data.slice(1)") == [[None, 20, 24], [10, 11, 12]]
        values = page.locator(".figure b")
        assert len(set(values.evaluate_all("all => all.map(b => b.offsetHeight)"))) == 1
        assert values.evaluate_all("all => all.every(b => b.scrollWidth <= b.clientWidth)")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.errors == []


def test_the_last_of_64_contributors_sees_its_own_share(opened: Callable[..., Any]) -> None:
    status = status_of("pipeline")
    peers = [*(f"{OTHERS[0]}{number:02}" for number in range(63)), PEER]
    rows = [{"peer_id": peer, "name": None, "accepted": 10, "unconfirmed": 0} for peer in peers]
    status["services"]["contributions"] = {"unit": "tokens", "contributors": rows}
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/", width=390)
        assert "1.6%" in page.inner_text("tr:has(.own)")
        bottom = "element => element.getBoundingClientRect().bottom"
        own, box = (page.eval_on_selector(part, bottom) for part in ("tr:has(.own)", ".scrolls"))
        assert own <= box + 1


def test_every_notice_is_shown_as_text(opened: Any) -> None:
    with served(troubled_status()) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        page.wait_for_selector("#warnings li")
        assert [text for text in NOTICES if text not in page.inner_text("#warnings")] == []


def test_a_command_in_a_notice_is_code_and_names_the_state_directory(
    opened: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", ["murmura", "run", "--state-dir", "here"])
    status = troubled_status()
    status["services"]["relay"]["problem"] = "see `murmura doctor`"
    status["services"]["presence"]["reports"][0]["problem"] = "use `murmura stop`"
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        page.wait_for_selector("#warnings li")
        commands = page.locator("#warnings code").all_inner_texts()
        assert commands == ["murmura doctor --state-dir here", "murmura stop"]


def test_a_paused_node_says_why_and_until_when(opened: Any) -> None:
    with served(paused_status(reason="outside of its hours", seconds_left=7200)) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        assert page.inner_text("#state.idle") == "paused"
        assert page.inner_text("#reason") == "outside of its hours; resumes in 2 h 0 min"
        for claim in ("has not started", "No work", "time left"):
            assert claim not in page.inner_text("main")


def test_a_pipeline_without_a_stage_is_waiting(opened: Any) -> None:
    status = serving_status(**STAGES)
    status["services"]["pipeline"]["stages"][1]["hosts"] = []
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        assert page.inner_text("#state.idle") == "waiting"
        assert page.inner_text("#reason") == "waiting for a host for stage 1"
        assert "time left" not in page.inner_text("#figures")


def test_a_read_only_page_shows_what_a_lender_asks_and_no_controls(opened: Any) -> None:
    status = serving_status(samples_per_second=80.0)
    status["run"] |= {"tokens_per_sample": 100, "learning_rate": 0.0002}
    status["services"] |= {
        "team": {"number": 2, "upcoming": [MARKUP]},
        "contributions": {"lifetime": {"runs": 2, "work": {"tokens": 5000}}},
    }
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        page.wait_for_selector("#lent dd")
        for text in ("8,000\ntokens/s", "0.0002\nlearning rate", "5,000 tokens in 2 runs", MARKUP):
            assert text in page.inner_text("main")
        assert page.locator("img, #controls:visible").count() == 0


def test_it_names_absent_members_and_the_sources(opened: Any) -> None:
    status = status_of("gossip")
    status["network"]["names"] = {SLOW_PEER: MARKUP}
    contact = {"peer_id": SLOW_PEER, "seconds_ago": 7200, "may_be_further": False}
    status["services"]["presence"] = {"last_contacts": [contact]}
    with served(status) as port:
        page = opened(f"http://127.0.0.1:{port}/")
        assert page.inner_text("#away .peer") == f"{MARKUP} (last contact 2 h 0 min ago)"
        names = page.locator("#sources dd").all_inner_texts()
        assert names == ["owner/tiny", "faq.csv"]


def test_axis_labels_are_distinct_and_fit(opened: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    record = """() => {
        const { prototype } = CanvasRenderingContext2D, { fillText } = prototype;
        prototype.fillText = function (text, x, y) {
            if (this.textAlign === "right" && this.canvas.closest("#loss"))
                (window.labels ??= {})[text] = x - this.measureText(text).width;
            fillText.call(this, text, x, y);
        };
    }"""
    with served(status_of("gossip")) as port:
        page = opened(f"http://127.0.0.1:{port}/", 360)
        page.wait_for_selector("#loss canvas")
        page.evaluate(record)
        monkeypatch.setitem(CURVES, "validation", [])
        for losses in ([0.00457, 0.00456, 0.00455], [9, 1, 1e-9], [1, 0, -1], [None, None, 2]):
            monkeypatch.setitem(CURVES, "loss", losses)
            margins = page.evaluate("async () => { labels = {}; await turn(0); return labels; }")
            assert len(margins) >= 3
            assert min(margins.values()) >= 0
        assert page.errors == []
