"""Every wait of one small job, from `murmura new` to the API."""

from __future__ import annotations

import functools
import json
import re
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.job.ours import TIMEOUT_S, on_core
from benchmarks.waits import floors
from benchmarks.waits.timing import Command, script, timed
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA

_STEPS: Final = 8


class Wait(NamedTuple):
    name: str
    seconds: float
    floor_s: float

    @property
    def ratio(self) -> float:
        """A second is granted, so that instant commands do not dominate."""
        return self.seconds / (self.floor_s + 1)


@dataclass(frozen=True)
class Job:
    folder: Path
    model: Path
    rows: Path
    loop_steps: int
    """Of the script that attaches."""

    def waits(self) -> Iterator[Wait]:
        yield from self._planning()
        yield from self._training()
        yield self._joining()
        yield from self._using()
        yield from self._serving()
        plain_s, _ = script("own_loop.py", str(self.loop_steps))
        attached_s, _ = script("own_loop.py", str(self.loop_steps), self.folder / "loop")
        yield Wait("attach", attached_s, plain_s)

    @property
    def _options(self) -> tuple[str | Path, ...]:
        passes = _STEPS * floors.BATCH / len(self.rows.read_bytes().splitlines())
        sizes = "--lora", "16", "--batch", str(floors.BATCH), "--passes", f"{passes:.6f}"
        return self.rows, "--model", self.model, *sizes

    @property
    def _state(self) -> tuple[str, Path]:
        return "--state-dir", self.folder / "owner"

    @property
    def _adapters(self) -> Path:
        return self.folder / "tuned"

    def _plainly(self, name: str) -> tuple[float, str]:
        return script("floors.py", name, self.model, self.rows, self._adapters)

    @functools.cached_property
    def _step_s(self) -> float:
        return self._plainly("step")[0]

    def _wait(self, name: str, floor: str, *words: str | Path, typed: str = "") -> Wait:
        return Wait(name, timed(*MURMURA, *words, typed=typed)[0], self._plainly(floor)[0])

    def _planning(self) -> Iterator[Wait]:
        yield self._wait("help", "start", "--help")
        seconds, text = timed(*MURMURA, "new", *self._options, "--state-dir", self.folder / "new")
        yield Wait("new", seconds, self._plainly("tokenize")[0])
        (run_file := self.folder / "run.toml").write_text(text)
        yield self._wait("plan", "plan", "plan", run_file, "--seconds", str(floors.PLAN_S))

    def _training(self) -> Iterator[Wait]:
        words = *self._options, "-o", self._adapters, "--stay"
        with Command("train", self._state[1], *words) as node:
            first_s = node.seconds_until(lambda: node.training().get("steps_trained"))
            last_s = node.seconds_until(lambda: (s := node.training()) and s["step"] == s["steps"])
            saved_s = node.seconds_until(self._adapters.exists)
            node.seconds_until(lambda: "Saved: " in node.out.read_text())
            yield self._wait("status", "start", "status", *self._state)
            node.stop()
        yield Wait("train_first_step", first_s, self._step_s)
        yield Wait("last_step_to_model", saved_s - last_s, self._plainly("copy")[0])

    def _joining(self) -> Wait:
        words = *self._options, "--members", "2", "-o", self.folder / "shared"
        with Command("train", self.folder / "host", *words, core=1) as host:
            host.seconds_until(lambda: host.training().get("step") == 0)
            invite = host.ask("invite")["invite"]
            with Command(
                "join", self.folder / "friend", invite, "--model", self.model, "--yes"
            ) as node:
                first_s = node.seconds_until(lambda: node.training().get("steps_trained"))
        return Wait("join_first_step", first_s, self._step_s)

    def _using(self) -> Iterator[Wait]:
        yield self._wait("runs", "start", "runs", *self._state)
        yield self._wait("export", "copy", "export", self.folder / "copy", *self._state)
        merged = "export", self.folder / "merged", "--merged", *self._state
        yield self._wait("export_merged", "merge", *merged)
        limits = "--limit", str(floors.ASKED_ROWS), "--max-tokens", str(floors.ANSWER_TOKENS)
        yield self._wait(
            "eval", "evaluate", "eval", self._adapters, self.rows, *limits, "--no-before"
        )
        chat = "chat", self._adapters, "--max-tokens", "1"
        yield self._wait("chat", "first_word", *chat, typed=f"{self._question}\n")

    def _serving(self) -> Iterator[Wait]:
        command = [*on_core(0), *MURMURA, "serve", str(self._adapters), "--listen", "127.0.0.1:0"]
        began_s = time.monotonic()
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as server:
            try:
                addresses = (re.search(r"http://[\d.]+:\d+", line) for line in server.stdout or ())
                if (address := next(filter(None, addresses), None)) is None:
                    raise NodeError("`murmura serve` failed")
                ready_s = time.monotonic() - began_s
                request_s = self._request_seconds(address[0])
            finally:
                server.terminate()
        yield Wait("serve", ready_s, self._plainly("first_word")[0])
        yield Wait("api_request", request_s, float(self._plainly("request")[1]))

    def _request_seconds(self, address: str) -> float:
        messages = [{"role": "user", "content": self._question}]
        body = {"messages": messages, "max_tokens": floors.ANSWER_TOKENS, "temperature": 0}
        request = urllib.request.Request(
            f"{address}/v1/chat/completions",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"},
        )
        began_s = time.monotonic()
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            response.read()
        return time.monotonic() - began_s

    @property
    def _question(self) -> str:
        return str(json.loads(self.rows.read_bytes().splitlines()[0])["question"])
