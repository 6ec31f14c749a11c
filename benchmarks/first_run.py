"""Measure the time from an empty environment to the first training step.

Installs Murmura outside any checkout and without a compiler, trains on a text, queries the status
in each format, exports the model and stops the node. pip's cache and settings apply, so torch may
be a CPU build. Exits with 1 if a step fails or a bound is exceeded.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.workers import processor

ROOT: Final = Path(__file__).resolve().parent.parent
BOUNDS: Final[dict[str, float]] = {
    "commands_to_first_step": 3,
    "seconds_to_first_step": 30.0,
    "seconds_for_a_friend": 20.0,
}
"""At most."""
FIRST_STEP_S: Final = 600.0
"""By then a node that trains at all has taken a step, on any machine."""
LEAVE_S: Final = 120.0
_ASK_EVERY_S: Final = 0.3
TEXT: Final = "".join(
    f"Dear Anna, {count} plums are ripe, and the dog has found your other glove. Come soon.\n"
    for count in range(2000)
)
"""The lines differ, because duplicates of validation data are not trained on."""
RUN: Final = """\
name = "letters"
{data}
[model]
layers = 2
width = 64
[pipeline]
stages = 1
microbatches = 2
"""


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--source", default="", help="What to install, such as a wheel (default: this commit)."
)
@click.option("--python", default=sys.executable, help="The interpreter (default: this one).")
@click.option("--any-speed", is_flag=True, help="Check the results, but no time limits.")
@click.option("--newest-torch", is_flag=True, help="Instead of the release that the README names.")
def main(*, as_json: bool, source: str, python: str, any_speed: bool, newest_torch: bool) -> None:
    """Measure, print, and exit 1 when something fails or a bound is broken."""
    # A short path: a unix socket's has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:
        newcomer = Joiner(Path(name))
        torch = "torch" if newest_torch else _torch()
        result = newcomer.install(python, source or f"git+{ROOT.as_uri()}", torch)
        result |= newcomer.first_run()
    broken = [
        f"{key} is {result[key]}, not at most {bound}"
        for key, bound in BOUNDS.items()
        if result[key] > bound and not (any_speed and "seconds" in key)
    ]
    print(json.dumps(result | {"ok": not broken} | processor()))
    for line in broken:
        click.echo(line, err=True)
    sys.exit(1 if broken else 0)


class Joiner:
    """Somebody with an empty home, and an environment with nothing in it."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._bin = home / "venv" / "bin"
        self._commands = 0
        """Typed so far by who follows the README."""
        kept = {key: value for key, value in os.environ.items() if key.startswith(("PIP_", "LC_"))}
        self._environment = {
            "PIP_CACHE_DIR": _pip_cache(),
            **kept,
            "PATH": f"{self._bin}:/usr/local/bin:/usr/bin:/bin",
            "HOME": str(home),
            "TMPDIR": str(home),
            "MURMURA_NOTICES": "off",  # no cloud is asked
            "CC": "false",
            "CXX": "false",
        }

    def install(self, python: str, source: str, torch: str) -> dict[str, Any]:
        """Install with pip, into a virtual environment of its own."""
        began_s = time.monotonic()
        self._run(python, "-m", "venv", str(self._bin.parent))
        self._type("pip", "install", "--quiet", source, torch)
        seconds = time.monotonic() - began_s
        files = (path for path in self._bin.parent.rglob("*") if not path.is_symlink())
        size = sum(path.stat().st_size for path in files if path.is_file())
        version = self._run("python", "-c", "import torch; print(torch.__version__)").strip()
        return {
            "install_seconds": round(seconds, 1),
            "install_megabytes": round(size / 1e6),
            "torch": version,
        }

    def first_run(self) -> dict[str, Any]:
        """Train on a text until there is a step; then all that one does with a node."""
        (self._home / "letters").mkdir()
        (self._home / "letters" / "anna.txt").write_text(TEXT)
        began_s = time.monotonic()
        flags = self._flags()
        self._commands += 1
        with self._node(flags) as node:
            step = self._first_step(node, began_s + FIRST_STEP_S)
            seconds = time.monotonic() - began_s
            address = json.loads(self._run("murmura", "id", "--json"))["addresses"][0]
            self._run("murmura", "status")
            friend_s = self._friend()
            remote = ("--peer", address, "--join", self._run("murmura", "invite").split()[-1])
            seen = json.loads(self._run("murmura", "status", *remote, "--json"))
            self._run("murmura", "export", "model.safetensors")
            self._run("murmura", "drain")
            code = node.wait(LEAVE_S)
        if "[training]" not in self._run("murmura", "help", "run-file"):
            raise click.ClickException("the manual is not in the package")
        if (code, seen["run_name"]) != (0, "letters"):
            raise click.ClickException(f"the node left with code {code}; a stranger saw {seen}")
        return {
            "commands_to_first_step": self._commands,
            "seconds_to_first_step": round(seconds, 1),
            "seconds_for_a_friend": round(friend_s, 1),
            "first_step_seen": step,
            "exported_bytes": (self._home / "model.safetensors").stat().st_size,
        }

    def _friend(self) -> float:
        """Have somebody take part who was given one line and has a copy of the text; return the seconds until a first step."""
        invite = self._run("murmura", "invite").split()[-1]
        began_s = time.monotonic()
        place = ("--state-dir", str(self._home / "friend"))
        with self._node(
            ("--join", invite, "--data", "letters", *place), log="friend.log"
        ) as friend:
            self._first_step(friend, began_s + FIRST_STEP_S, *place, log="friend.log")
            seconds = time.monotonic() - began_s
            self._run("murmura", "drain", *place)
            friend.wait(LEAVE_S)
        return seconds

    def _flags(self) -> Sequence[str]:
        """Say what to train on: the folder where `murmura run` takes one, else a run file about it."""
        if "murmura new" in self._run("murmura", "run", "--help"):
            return ("letters",)
        data = self._type("murmura", "config", "data", "letters")
        (self._home / "run.toml").write_text(RUN.replace("{data}", data))
        return ("--run", "run.toml")

    @contextmanager
    def _node(
        self, flags: Sequence[str], *, log: str = "node.log"
    ) -> Iterator[subprocess.Popen[bytes]]:
        with (self._home / log).open("wb") as said:
            node = subprocess.Popen(
                ["murmura", "run", *flags, "--listen", "/ip4/127.0.0.1/tcp/0"],
                executable=self._bin / "murmura",
                cwd=self._home,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
            )
        try:
            yield node
        finally:
            if node.poll() is None:
                node.kill()
                node.wait()

    def _first_step(
        self, node: subprocess.Popen[bytes], end_s: float, *place: str, log: str = "node.log"
    ) -> int:
        while time.monotonic() < end_s and node.poll() is None:
            asked = self._start("murmura", "status", "--json", *place)
            if asked.returncode in (0, 4):
                for service in json.loads(asked.stdout)["services"].values():
                    if service.get("step"):
                        return int(service["step"])
            time.sleep(_ASK_EVERY_S)
        said = (self._home / log).read_text("utf-8", "replace")
        raise click.ClickException(f"the node has taken no step; it said:\n{said[-4000:]}")

    def _type(self, *command: str) -> str:
        """Run one of the commands that a newcomer types before the first step."""
        self._commands += 1
        return self._run(*command)

    def _run(self, *command: str) -> str:
        """Run a command in the newcomer's home and return what it prints; end with its words when it fails."""
        done = self._start(*command)
        if done.returncode:
            said = (done.stdout + done.stderr)[-4000:]
            raise click.ClickException(
                f"{' '.join(command)} ended with code {done.returncode}:\n{said}"
            )
        return done.stdout

    def _start(self, *command: str) -> subprocess.CompletedProcess[str]:
        program = self._bin / command[0]
        return subprocess.run(
            [str(program) if program.exists() else command[0], *command[1:]],
            cwd=self._home,
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )


def _torch() -> str:
    """Return the release of torch that is tested; of all others the newest would be taken."""
    lines = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    return next(line for line in lines if line.startswith("torch=="))


def _pip_cache() -> str:
    """Return where pip keeps what it has downloaded; the newcomer's home is elsewhere."""
    asked = [sys.executable, "-m", "pip", "cache", "dir"]
    return subprocess.run(asked, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
