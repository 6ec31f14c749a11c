"""Options that several commands share: node selection and output format."""

from __future__ import annotations

import functools
import json
import math
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.node_user import node_user
from murmura.protocols.ids import PeerID
from murmura.protocols.shown import shown

F = TypeVar("F", bound=Callable[..., Any])

_MBIT: Final = re.compile(r"(\d+(?:\.\d+)?) *(?:([kmg])(?:bit(?:/s)?|(?-i:bps)))?", re.IGNORECASE)
_BIT_PREFIXES: Final = {"k": 1e3, "m": 1e6, "g": 1e9}
_MODEL_FILES: Final = ("config.json", "adapter_config.json", "experts.json")
_USE_FILES: Final = (
    "amend",
    "bench",
    "chat",
    "checkpoints",
    "doctor",
    "eval",
    "export",
    "runs",
    "serve",
    "team",
)
"""Commands that use the state directory's files. Root runs them as that directory's owner."""


def node_options(function: F) -> F:
    """Add --state-dir, --runtime-dir and --config, and pass them as the `ChosenNode` `node`."""

    @click.option(
        "--state-dir", metavar="DIR", help="The node's state directory, as passed to `murmura run`."
    )
    @click.option("--runtime-dir", metavar="DIR", help="Directory of the node's control socket.")
    @click.option(
        "--config",
        "config_file",
        metavar="FILE",
        help="Settings file to use instead of the default.",
    )
    @functools.wraps(function)
    def wrapper(**params: Any) -> Any:
        node = ChosenNode(*map(params.pop, ("state_dir", "runtime_dir", "config_file")))
        name = click.get_current_context().find_root().invoked_subcommand
        run = _named_run(node, params)
        if name in _USE_FILES and not params.get("model"):
            paths = node.paths()
            if user := node_user(paths.state_dir):
                from murmura.node.commands.cli.as_node_user import run_as

                return run_as(
                    user, replace(node, run=run), function, params, signs=name in ("amend", "team")
                )
        return function(node=replace(node, run=run), **params)

    return wrapper  # type: ignore[return-value]


def run_option(function: F) -> F:
    """Add --run, which `node_options` passes on within `node`."""
    return click.option(
        "--run", "run_name", metavar="NAME", help="A run from `murmura runs`. [default: the last]"
    )(function)


def _named_run(node: ChosenNode, params: dict[str, Any]) -> str | None:
    """Take a run's name out of the parameters: --run, or a MODEL that is no model on the disk."""
    if "run_name" not in params:
        return None
    name: str | None = params.pop("run_name")
    if (model := params.get("model")) is None:
        return name
    if name is not None:
        raise click.UsageError("pass only one of MODEL and --run")
    path = Path(model).expanduser()
    # Owners choose the names of runs, so one must not stand in for a path or a Hub name.
    if len(path.parts) > 1 or path.is_file() or is_model_path(path) or not node.has_run(str(model)):
        return None
    params["model"] = None
    return str(model)


def is_model_path(path: Path) -> bool:
    has_config = any((path / name).is_file() for name in _MODEL_FILES)
    return has_config or path.suffix in (".safetensors", ".gguf", ".toml")


last_option = click.option(
    "--last",
    is_flag=True,
    help="Take the model of the run's last step, even if an earlier, better one is its result.",
)


def json_option(function: F) -> F:
    """Add --json: one object on stdout, nothing else there."""
    return click.option(
        "--json", "as_json", is_flag=True, help="Print the result as one JSON object."
    )(function)


class FiniteRange(click.FloatRange):
    """A range that also rejects NaN."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        return self.fail("must be a number", param, ctx) if math.isnan(number) else number


class LargeCount(click.ParamType[int]):
    """`2500000`, `2_500_000`, `2.5e6` or `2.5M`."""

    name = "count"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value).strip().lower()
        exponent = {"k": "e3", "m": "e6", "b": "e9", "g": "e9", "t": "e12"}.get(text[-1:])
        try:
            number = float(text[:-1].rstrip() + exponent if exponent else text)
        except ValueError:
            number = 0.0
        if not 1 <= number <= 1e15:
            self.fail(f"{value!r} is not a count such as 2500000 or 2.5M", param, ctx)
        return round(number)


def text_options(function: F) -> F:
    """Add --encoding and --column, which control how text files are read."""
    encoding = click.option(
        "--encoding", default="", metavar="NAME", help="Encoding of non-Unicode files, e.g. cp1252."
    )
    column = click.option(
        "--column",
        default="",
        metavar="NAME",
        help="Column of a table to read as plain text.",
    )
    return encoding(column(function))


def dataset_options(function: F) -> F:
    """Add `text_options`, and those that choose a dataset's columns, subset and split."""
    for flag, text in (
        ("--subset", "Configuration of a dataset that has several."),
        ("--split", "Split to train on, or `all`."),
        ("--messages-column", "Column with a list of messages."),
        ("--system-column", "Column with the system prompt."),
        (
            "--rejected-column",
            "Column with a worse answer, which makes each row a preference pair.",
        ),
        ("--answer-column", "Column with the answer."),
    ):
        function = click.option(flag, default="", metavar="NAME", help=text)(function)
    prompt = click.option(
        "--prompt-column",
        multiple=True,
        metavar="NAME",
        help="Column with the user's message, by name or number. Repeat it to join several columns.",
    )
    return text_options(prompt(function))


def confirming() -> Callable[[str], bool | None]:
    """Return a function that asks each question once, or returns None without a terminal."""

    def confirm(question: str) -> bool | None:
        return click.confirm(question, default=None, err=True) if can_ask() else None

    return functools.cache(confirm)


def can_ask() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def print_json(data: Any) -> None:
    """Print one indented JSON object, preserving the key order."""
    click.echo(json.dumps(data, indent=2))


def print_warnings(facts: dict[str, Any]) -> None:
    """Remove the warnings from an export's facts, and print them on standard error."""
    for warning in facts.pop("warnings", ()):
        print_note(warning)


def print_note(line: str) -> None:
    """Print a line on standard error, with the commands in it completed for this node."""
    click.echo(complete_hints(shown(line)), err=True)


def announce(activity: str) -> None:
    """Tell a person at a terminal why the next seconds are silent."""
    if sys.stderr.isatty():
        print_note(f"{activity}...")


class MemorySizes(click.ParamType[tuple[int, ...]]):
    """Sizes such as `8GB, 1.5 GiB, 900M`. As elsewhere for memory, a GB is 1024 MB."""

    name = "sizes"
    _SIZE = re.compile(r"(\d{1,9}(?:\.\d{1,9})?)\s*([MGT])(?:i?B)?", re.IGNORECASE)

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, ...]:
        sizes = []
        for text in str(value).split(","):
            if not (found := self._SIZE.fullmatch(text.strip())) or not float(found[1]):
                self.fail(f"{text.strip()[:40]!a} is not a size such as 8GB or 1.5GB", param, ctx)
            sizes.append(int(float(found[1]) * 1024 ** (2 + "MGT".index(found[2].upper()))))
        return tuple(sizes)


class Speeds(click.ParamType[tuple[float, ...]]):
    """Positive numbers such as `40, 12.5`."""

    name = "speeds"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[float, ...]:
        speed = FiniteRange(1e-3, 1e6)
        return tuple(speed.convert(text, param, ctx) for text in str(value).split(","))


class MemorySize(click.ParamType[int]):
    """One of `MemorySizes`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        size, *further = MemorySizes().convert(value, param, ctx)
        if further or not size:
            self.fail(f"{str(value)[:40]!a} is not one size such as 8GB or 1.5GB", param, ctx)
        return size


class PeerIdType(click.ParamType[PeerID]):
    """The full ID of a peer or an owner key."""

    name = "id"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> PeerID:
        try:
            peer = PeerID.from_text(str(value).strip())
            peer.ed25519_public_key()
        except ValueError:
            self.fail(
                f"{str(value)[:80]!a} is not a full ID, which starts with 12D3KooW", param, ctx
            )
        return peer


class Bandwidth(click.ParamType[float]):
    """Converts `20`, `20Mbit`, `20Mbps` or `1 Gbit/s` to bytes per second."""

    name = "mbit/s"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        found = _MBIT.fullmatch(str(value).strip())
        if found is None or not float(found.group(1)):
            self.fail(f"{value!r} is not a bandwidth such as 20Mbit", param, ctx)
        return float(found.group(1)) * _BIT_PREFIXES[(found.group(2) or "m").lower()] / 8
