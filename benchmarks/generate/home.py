"""How fast three thin stages with a 32B model's width answer on home links, while training and after."""

from __future__ import annotations

import itertools
import re
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from benchmarks.generate.daemons import CLIENT, WAIT_S, figure, is_done, running, stages_at
from benchmarks.home_pipeline import model
from murmura.node.machine.control.local import LocalNode
from testkit.processes.links import Links, open_links

_HOSTS: Final = "012"
_ONE_WAY_S: Final = 0.025
_FLOWING_BYTES: Final = 12e6
"""With this much on two links, microbatches are queued at all stages."""
_ANSWER_TOKENS: Final = 64
_PROMPT_TOKENS: Final = 500


def measure_home(folder: Path) -> dict[str, Any]:
    hurry = folder / "hurry"
    command = (sys.executable, "-m", "benchmarks.generate.emulated", str(hurry))
    roles = {name: ["--stage", name] for name in _HOSTS}
    with (
        open_links() as links,
        running(folder, _run_file(folder), roles, 1, links, command) as nodes,
    ):
        client = nodes[-1]
        _limit(links, is_slow=True)
        client.wait_until(lambda _: _is_training(links), WAIT_S)
        first_s, *tokens_s = _timed(client, [1] * (1 + _ANSWER_TOKENS))
        if figure(client, "step"):
            raise RuntimeError("training has ended before the answer")
        hurry.touch()
        _limit(links, is_slow=False)
        for node in nodes:
            node.wait_until(is_done, WAIT_S)
        _limit(links, is_slow=True)
        before = _client_bytes(links)
        (prompt_s,) = _timed(client, [_PROMPT_TOKENS])
        sent = _client_bytes(links) - before
        idle_s = _timed(client, [1] * 16)[1:]
        if around := links.ways_around():
            raise RuntimeError(f"connections bypass the links: {around}")
    return {
        "token_seconds_while_training": round(statistics.fmean(tokens_s), 3),
        "first_token_seconds_while_training": round(first_s, 2),
        "token_seconds": round(statistics.fmean(idle_s), 3),
        "prompt_seconds": round(prompt_s, 2),
        "prompt_bytes_per_token": sent // _PROMPT_TOKENS,
    }


def _run_file(folder: Path) -> Path:
    """One step, which lasts minutes."""
    model.write_inputs(folder, layers=model.STAGES)
    run = model.write_run(folder, "run", "--lora", "1")
    text = re.sub(r"(?m)^(steps|tokens|passes) = .*", "steps = 1", run.read_text())
    text = re.sub(r"(?m)^warmup_steps = .*", "warmup_steps = 0", text)
    run.write_text(re.sub(r"(?m)^(evaluation_samples|decay_steps) = .*", r"\1 = 1", text))
    return run


def _limit(links: Links, *, is_slow: bool) -> None:
    for link in (link for name in _HOSTS for link in links.of(name)):
        link.delay_s = is_slow * _ONE_WAY_S
        link.bytes_per_s = is_slow * model.UPLOAD_MBIT_S * 1e6 / 8


def _is_training(links: Links) -> bool:
    pairs = itertools.combinations(_HOSTS, 2)
    return sum(links.between(*pair).bytes_relayed > _FLOWING_BYTES for pair in pairs) >= 2


def _client_bytes(links: Links) -> int:
    return sum(link.bytes_relayed for link in links.of(CLIENT))


def _timed(client: LocalNode, counts: list[int]) -> list[float]:
    """Feed one session these numbers of tokens, and return the seconds of each call."""
    with closing(stages_at(client).session()) as session:
        times_s = [time.monotonic()]
        for count in counts:
            session.feed([5] * count)
            times_s.append(time.monotonic())
    return [end_s - start_s for start_s, end_s in itertools.pairwise(times_s)]
