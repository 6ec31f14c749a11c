"""A status as the daemon gives it, with everything that differs from run to run fixed."""

from __future__ import annotations

import copy
from dataclasses import asdict
from typing import Any

from murmura.node.stored.status_view.view import StatusView, view_of
from murmura.swarm.mode import Progress

PEER = "12D3KooWBXu3uGPMkjjxViK6autSnFH5QaKJgTwW8CaSxYSD6yYL"

STATUS: dict[str, Any] = {
    "schema_version": 1,
    "time": "2026-08-23T10:15:02.113Z",
    "healthy": False,
    "unhealthy_reasons": ["isolated: no peer for 31 s"],
    "node": {
        "peer_id": PEER,
        "name": "attic",
        "version": "0.1.0",
        "pid": 4711,
        "started": "2026-08-23T10:00:00.000Z",
        "uptime_seconds": 902.1,
        "addresses": [f"/ip4/203.0.113.7/tcp/4001/p2p/{PEER}"],
        "state_dir": "/var/lib/murmura",
    },
    "life": {
        "state": "isolated",
        "reason": "no peer for 31 s",
        "since": "2026-08-23T10:14:00.000Z",
        "saving": False,
        "delay": None,
        "since_seconds": 62.1,
    },
    "run": {
        "run_id": "ab" * 32,
        "name": "try",
        "mode": "pipeline",
        "private": True,
        "seconds_left": 3600,
        "model": "owner/tiny",
        "data": "faq.csv",
        "steps": 120,
        "tokens_per_sample": None,
        "learning_rate": None,
        "applying": None,
        "result": None,
    },
    "computing": None,
    "network": {
        "peers": 0,
        "names": {},
        "alone_since": "2026-08-23T10:14:31.000Z",
        "transport": {
            "pid": 4712,
            "restarts": 0,
            "streams_refused": 0,
            "memory_bytes": 64 << 20,
            "memory_restarts": 0,
        },
        "reachable": None,
        "reachable_through": 0,
        "no_way_in": False,
        "relayed_peers": [],
        "relay": {"on": True, "circuits": 0, "bytes": 0, "refused": 0},
        "clock_skew_seconds": -0.7,
        "streams_served": 0,
        "sent_bytes": 1_500_000_000,
        "received_bytes": 900_000_000,
        "streams_refused": 0,
        "bytes_held": 0,
        "faults": 0,
        "http": None,
    },
    "resources": {
        "memory_bytes": 200 << 20,
        "cpu_seconds": 10.5,
        "processes": 3,
        "descriptors": 30,
        "loop_lag_p50_ms": 0.4,
        "loop_lag_p99_ms": 3.2,
        "loop_lag_max_ms": 5.0,
        "loop_lag_samples": 600,
        "stalled_seconds": 0.0,
        "task_seconds": 0.0,
    },
    "limits": {
        "threads": 3,
        "nice": 5,
        "descriptors_max": 20000,
        "memory_max_bytes": 512 << 20,
        "upload_mbit_s": 5.0,
        "download_mbit_s": None,
    },
    "services": {
        "joining": {
            "members_known": 3,
            "founder": None,
            "dialled": [
                {
                    "address": f"/ip4/198.51.100.9/tcp/4001/p2p/{PEER}",
                    "ok": False,
                    "reason": "connection refused",
                    "seconds_ago": 4.0,
                }
            ],
            "up": True,
            "restarts": 0,
            "last_error": None,
        },
        "pipeline": {
            "stage": 1,
            "step": 41,
            "steps": 120,
            "loss": 2.34567891,
            "tokens_per_second": 15080.0,
            "members_by_stage": [2, 2, 1],
            "expulsions": 0,
            "up": False,
            "restarts": 2,
            "last_error": "NodeError: the disk is full",
        },
    },
}


SLOW_PEER = f"12D3KooW{'S' * 44}"
STAGES: dict[str, Any] = {
    "members_by_stage": [1, 1],
    "members": [{"peer_id": PEER, "stage": 0}, {"peer_id": SLOW_PEER, "stage": 1}],
    "stages": [
        {
            "stage": stage,
            "first_layer": 12 * stage,
            "layers": 12,
            "busy_share": 0.4,
            "link_share": 0.9 * stage,
            "copies": stage,
            "copy_step": 40 if stage else None,
            "hosts": [{"peer_id": peer}],
        }
        for stage, peer in enumerate((PEER, SLOW_PEER))
    ],
    "bottleneck": {
        "kind": "link",
        "stage": 1,
        "peer_id": SLOW_PEER,
        "text": "the link of SSSSSSSS",
    },
    "recut": {"text": "use `murmura amend --recut`"},
}
"""The keys with which a pipeline describes its stages."""


def serving_status(**section: Any) -> dict[str, Any]:
    """Return the status of a healthy node with these keys in its mode's section."""
    status = copy.deepcopy(STATUS) | {"healthy": True, "unhealthy_reasons": []}
    status["life"] |= {"state": "serving", "reason": "pipeline: has loaded the model"}
    status["network"] |= {"peers": 1, "alone_since": None, "clock_skew_seconds": None}
    status["services"]["pipeline"] |= {"up": True, "in_run": True} | copy.deepcopy(section)
    return status


def progress_view(progress: Progress, left_s: float | None = None) -> StatusView:
    status = serving_status(**asdict(progress))
    status["run"]["seconds_left"] = left_s
    return view_of(status)


def paused_status(**pausing: Any) -> dict[str, Any]:
    status = serving_status()
    status["life"] |= {"state": "paused", "reason": "an earlier reason"}
    status["services"] = {"pausing": pausing}
    return status


NOTICES = ("far too large", "skipping this run", "the relay is down", "<b>no disk</b>", "overfits")


def troubled_status() -> dict[str, Any]:
    """Return a status in which each of `NOTICES` has another source."""
    suspect, team, relay, member, mode = NOTICES
    suspects = [{"peer_id": SLOW_PEER, "reason": suspect, "suspended_rounds": 3}]
    status = serving_status(suspects=suspects, warnings=[mode])
    status["network"]["names"] = {SLOW_PEER: "cellar"}
    status["services"] |= {
        "team": {"warning": team},
        "relay": {"problem": relay},
        "presence": {"reports": [{"peer_id": SLOW_PEER, "state": "serving", "problem": member}]},
    }
    return status
