"""Tune SmolLM2-135M alone, and with a friend who joins after a fifth of the steps. Needs root.

Each is a real daemon with one core, in a home whose router limits the upload to 20 Mbit/s. The
Hub is out of reach there, so the friend also downloads the base model from the owner.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from benchmarks.bounds import judge_all, report_and_exit
from benchmarks.job.ours import TIMEOUT_S, on_core
from benchmarks.loopback import USUAL
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.node.stored.run_file.reading import read_run_file
from testkit.processes.homes import PORT, ROUTERS, open_homes

_OPTIONS: Final = "--model HuggingFaceTB/SmolLM2-135M --lora 16 --context 128 --batch 4"
_HOMES: Final = tuple(ROUTERS)[:2]
_SHAPE: Final = "tc qdisc replace dev wan root tbf rate 20mbit burst 32k latency 100ms"
_ROUND_TRIP_MS: Final = 80
_JOINS_AT: Final = 0.2
_POLL_S: Final = 1.0


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__)
    parser.add_argument("text", type=Path, help="a text file of 200 kB or more")
    parser.add_argument("--tokens", default="80k")
    options = parser.parse_args()
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run_file = folder / "run.toml"
        new = [*MURMURA, "new", options.text.absolute(), *_OPTIONS.split()]
        new += ["--tokens", options.tokens, "--state-dir", folder / "new"]
        run_file.write_bytes(subprocess.check_output(new))
        alone_s, _ = _job(folder / "alone", run_file, has_friend=False)
        together_s, samples = _job(folder / "together", run_file, has_friend=True)
    found = {
        "alone_seconds": alone_s,
        "together_seconds": together_s,
        "time_ratio": together_s / alone_s,
        "friend_samples": samples,
    }
    report_and_exit(found, judge_all(found, {"friend_samples": 1}, {"time_ratio": 0.9}), started_s)


def _job(folder: Path, run_file: Path, *, has_friend: bool) -> tuple[float, int]:
    """Return the time until the owner has the model, and the samples that the friend has trained."""
    export = folder / "export"
    folder.mkdir()
    with ExitStack() as stack:
        # A round trip crosses two delayed links twice.
        links = open_homes("forwarding", "forwarding", delay_ms=_ROUND_TRIP_MS / 4)
        homes = stack.enter_context(links)

        def start(index: int, *role: str) -> LocalNode:
            home = _HOMES[index]
            homes.run(f"router of {home}", _SHAPE)
            flags = (*role, *USUAL, "--listen", f"/ip4/0.0.0.0/tcp/{PORT}", "--exit-when-done")
            flags += (f"--announce=/ip4/{ROUTERS[home]}/tcp/{PORT}",)
            enter = "env", "HF_HUB_OFFLINE=1", "nsenter", f"--net={homes.namespace(home)}"
            node = LocalNode(folder / home, *flags, command=(*enter, *on_core(index), *MURMURA))
            return stack.enter_context(node)

        owner = start(0, "--run", str(run_file), "--export", str(export))
        owner.wait_ready()
        joins_at = _JOINS_AT * read_run_file(run_file).training.steps
        friend = None
        samples = 0
        while not export.exists():
            if owner.process.poll() or time.monotonic() > owner.started_s + TIMEOUT_S:
                raise NodeError("the job has not finished", owner.tail())
            if has_friend and friend is None and _figure(owner, "step") >= joins_at:
                friend = start(1, "--join", owner.ask("invite")["invite"])
            samples = max(samples, _figure(friend, "samples_trained") if friend else 0)
            time.sleep(_POLL_S)
        return time.monotonic() - owner.started_s, samples


def _figure(node: LocalNode, key: str) -> int:
    with suppress(NodeError):  # it is starting or exiting
        return int(node.ask("status")["services"].get("collective", {}).get(key) or 0)
    return 0


if __name__ == "__main__":
    main()
