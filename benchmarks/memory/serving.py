"""The memory of `murmura serve`: against that of training, and as prompts grow."""

from __future__ import annotations

import inspect
import json
import re
import subprocess
import textwrap
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from benchmarks.memory import math_kernel
from benchmarks.memory.baseline import complete_with_peft
from benchmarks.memory.daemons import Case, measure
from benchmarks.memory.watching import GB, OPENER, peak_bytes
from murmura.node.machine.control.local import MURMURA

_PROMPT: Final = inspect.getsource(textwrap.TextWrapper)[:900]
"""About as many tokens as a training sequence."""
_ANSWER_TOKENS: Final = 16
_PROMPT_TOKENS: Final = (2048, 8192)
_WAIT_S: Final = 1800.0


def measure_tuned(case: Case, folder: Path) -> dict[str, Any]:
    """Tune a model, serve its adapters, and ask `peft` the same."""
    adapters = folder / "adapters"
    training = measure(replace(case, steps=1, evaluates=False), adapters)
    with _server(MURMURA, adapters, case.threads) as server:
        started_s = time.monotonic()
        answer = server.complete(_PROMPT, _ANSWER_TOKENS)
        seconds = time.monotonic() - started_s
        peak_gb = peak_bytes(server.pid) / GB
    peft = complete_with_peft(case.model, adapters, _PROMPT, _ANSWER_TOKENS, case.threads)
    return {
        "peak_ratio": round(peak_gb / training["peak_gb"], 3),
        "peak_gb": round(peak_gb, 3),
        "training_peak_gb": training["peak_gb"],
        "texts_differing": int(answer["text"] != peft["text"]),
        "text": answer["text"],
        "log_probability": round(sum(answer["logprobs"]["token_logprobs"]), 4),
        "seconds": round(seconds, 1),
        "peft": peft,
    }


def measure_prompts(model: Path, threads: int) -> dict[str, Any]:
    """Each prompt gets a new server, which has answered one short request."""
    above_idle = []
    for length in _PROMPT_TOKENS:
        with _server(math_kernel.COMMAND, model, threads) as server:
            server.complete([1, 2], 1)
            Path(f"/proc/{server.pid}/clear_refs").write_text("5")  # resets the peak
            idle = peak_bytes(server.pid)
            server.complete(list(range(length)), 1)
            above_idle.append(peak_bytes(server.pid) - idle)
    return {
        "memory_growth": round(above_idle[1] / above_idle[0], 2),
        "tokens": _PROMPT_TOKENS,
        "above_idle_gb": [round(size / GB, 3) for size in above_idle],
    }


@dataclass(frozen=True, slots=True)
class _Server:
    pid: int
    url: str

    def complete(self, prompt: str | list[int], tokens: int) -> Any:
        body = {"prompt": prompt, "max_tokens": tokens, "temperature": 0, "logprobs": 0}
        request = urllib.request.Request(
            f"{self.url}/v1/completions",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"},
        )
        with OPENER.open(request, timeout=_WAIT_S) as response:
            return json.load(response)["choices"][0]


@contextmanager
def _server(program: Sequence[str], model: Path, threads: int) -> Iterator[_Server]:
    flags = ("--listen", "127.0.0.1:0", "--device", "cpu", "--threads", str(threads))
    command = (*program, "serve", str(model), *flags)
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            output = ""
            for line in process.stdout or ():
                output += line
                if url := re.search(r"http://127\.0\.0\.1:\d+", line):
                    yield _Server(process.pid, url[0])
                    return
            raise RuntimeError(f"the server did not start: {output}")
        finally:
            process.kill()
