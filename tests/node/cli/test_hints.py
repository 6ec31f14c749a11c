"""Commands and flags mentioned in messages and documentation exist in the CLI."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.kinds.opening import open_text
from tests.node.cli.flags import COMMANDS, unknown_flags
from tests.node.cli.messages import strings

ROOT = Path(__file__).parents[3]
# A command line follows code markup, a prompt or a wrapper, and ends at markup or a shell operator.
PREFIX = r"`|<code>|bin/|\$[ (]|&& |-- |: |then |exec \w+ |timeout \d+ |=\S+ "
LINE = r"murmura ((?:[a-z]|--)[^`<>|;&#)\n]*)"

SHOWN_BY = {
    "node/commands/results/draft.py": ["chat", "serve"],
    "node/daemon/amendments/": ["run"],
    "node/daemon/completion/": ["run"],
    "node/daemon/files/": ["run"],
    "node/daemon/joining/": ["run"],
    "node/machine/public_address.py": ["run"],
    "node/daemon/relay/": ["relay"],
    "node/stored/run/relay_pass.py": ["run"],
    "node/commands/cli/commands/service.py": ["service install"],
    "node/daemon/monitoring/brief.py": ["train"],
    "node/commands/cli/card_name.py": ["new", "train", "plan"],
    "node/commands/create/model_folder.py": ["new", "train"],
    "node/commands/create/preferences.py": ["new", "train"],
    "node/commands/create/stage_copies.py": ["new", "train"],
    "node/commands/results/shared_model.py": ["export", "chat", "serve", "eval"],
    "node/stored/replacing.py": ["export", "checkpoints export"],
    "node/commands/cli/deleting.py": ["runs rm", "runs prune", "checkpoints delete"],
    "swarm/whole_model/local_training.py": ["run", "train", "join"],
    "node/daemon/monitoring/": ["run"],
    "node/commands/cli/changed_run.py": ["amend"],  # it composes that command
    "node/commands/cli/text_run.py": ["run"],
    "node/commands/cli/setting_options.py": ["run"],
    "node/commands/cli/named_run.py": ["run"],
    "node/commands/cli/options.py": ["chat", "serve", "eval"],
    "node/commands/cli/commands/runs.py": ["runs rm", "runs prune"],
    "node/stored/exports/hub.py": ["export"],
    "node/commands/cli/consent.py": ["run"],
    "node/commands/cli/data_section.py": ["new", "run", "config data"],
    "node/commands/cli/commands/checkpoints.py": ["checkpoints export"],
    "node/commands/cli/model_options.py": ["chat", "serve"],
    "node/commands/results/source.py": ["chat", "serve"],
    "node/machine/control/client.py": ["status", "drain", "export"],
    "node/machine/control/server.py": ["run"],
    "node/commands/create/conflicts.py": ["new"],
    "node/commands/create/owners.py": ["new"],
    "node/commands/demo/": ["demo"],
    "node/commands/doctor/checks.py": ["doctor"],
    "node/commands/evaluation/": ["eval"],
    "node/machine/host/files.py": ["run"],
    "node/machine/host/hints.py": [],  # it matches other messages
    "node/machine/host/paths.py": ["run", "doctor", "bench", "new", "plan"],
    "node/machine/light/client.py": [],  # a subprocess with its own argument parser
    "node/machine/light/question.py": ["status", "top", "doctor"],
    "node/machine/p2pd/process.py": ["run"],
    "node/stored/forecast/bench.py": ["bench", "plan"],
    "node/stored/exports/checkpoints.py": ["export", "checkpoints export"],
    "node/stored/exports/options.py": ["export", "checkpoints export", "eval"],
    "node/commands/results/stored_export.py": ["export", "checkpoints export", "eval"],
    "node/stored/run_file/reading.py": ["run", "config check", "doctor"],
    "node/stored/run_file/file_places.py": ["run"],
    "node/stored/forecast/memory.py": ["run", "config check", "doctor"],
    "node/stored/run/membership.py": ["run", "doctor", "bench"],
    "swarm/inputs/data/": ["new", "run", "config data", "config check", "doctor"],
    "swarm/runtime/hosting/device.py": ["run", "bench", "plan"],
    "swarm/inputs/huggingface/loading.py": ["chat", "serve", "eval"],
    "swarm/inputs/huggingface/": ["new", "run", "bench", "plan", "export", "generate"],
    "swarm/pipeline/": ["run"],
}
"""Path prefix -> commands that can show its messages. The daemon's messages count as `run`'s.

A command's module belongs to that command. Any other module must spell out `murmura COMMAND --flag`.
"""


def line_faults(line: str) -> list[str]:
    """Check the arguments of one `murmura` command line."""
    name = ""
    for word in line.split():
        if not isinstance(COMMANDS[name], click.Group) or not word[0].islower():
            break
        name = f"{name} {word}".strip().rstrip(".,:\\\"'")
        if name not in COMMANDS:
            return [f"no command {name}"]
    return unknown_flags(line, name)


def text_faults(text: str) -> list[str]:
    lines = re.findall(rf"(?m)(?:^ *|{PREFIX}){LINE}", text.replace("\\\n", " "))
    return [fault for line in lines for fault in line_faults(line)]


def message_faults(text: str, shown_by: list[str]) -> list[str]:
    text = " ".join(text.split())
    # Hash labels also start with "murmura", so an unquoted command line needs a flag to count.
    pattern = re.compile(rf"(?:^(?=.* --)|{PREFIX}){LINE}")
    faults = [fault for line in pattern.findall(text) for fault in line_faults(line)]
    bare = re.sub(r"`(pip|X -m pip|git|hf|docker) [^`]*`", "", pattern.sub("", text))
    return faults + [fault for name in shown_by for fault in unknown_flags(bare, name)]


def source_faults(path: str, source: str) -> list[str]:
    own = Path(path).stem if path.startswith("node/commands/cli/commands/") else ""
    shown_by = next((names for key, names in SHOWN_BY.items() if path.startswith(key)), [own])
    return [
        f"{path}:{line}: {fault}"
        for line, text, is_doc in strings(ast.parse(source))
        if " " in text and ("--" in text or "murmura" in text)
        for fault in message_faults(text, [] if is_doc else shown_by)
    ]


def files(*patterns: str) -> Iterator[tuple[str, str]]:
    for pattern in patterns:
        paths = sorted(path for path in ROOT.glob(pattern) if path.is_file())
        assert paths, pattern
        for path in paths:
            yield str(path.relative_to(ROOT)), path.read_text("utf-8")


def test_hints_in_source() -> None:
    sources = files("node/**/*.py", "swarm/**/*.py", "moe/**/*.py", "protocols/**/*.py")
    faults = [fault for path, source in sources for fault in source_faults(path, source)]
    assert not faults, "\n".join(["write `murmura COMMAND --flag`, or update SHOWN_BY:", *faults])


def test_commands_in_documentation() -> None:
    pages = files("README.md", "docs/**/*.md", "deploy/**/*", "examples/*.py", "node/**/*.html")
    faults = [f"{path}: {fault}" for path, text in pages for fault in text_faults(text)]
    assert not faults, "\n".join(faults)


def test_flags_in_help() -> None:
    for name, command in COMMANDS.items():
        for item in (command, *command.params):
            assert not message_faults(getattr(item, "help", None) or "", [name])


@pytest.mark.parametrize(
    ("path", "message", "name", "flag"),
    [
        ("swarm/inputs/data/tables.py", "name one with --column", "new", "--column"),
        ("node/stored/exports/checkpoints.py", "--also DIR names the folder", "export", "--also"),
        ("node/unlisted.py", "try `murmura new {path} --column NAME`", "new", "--column"),
    ],
)
def test_a_hint_at_a_missing_flag_is_caught(
    path: str, message: str, name: str, flag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    params = [param for param in COMMANDS[name].params if flag not in param.opts]
    monkeypatch.setattr(COMMANDS[name], "params", params)
    faults = source_faults(path, f'raise NodeError(f"{message}")')
    assert f"{path}:1: {name} has no {flag}" in faults


def test_a_wrong_command_in_documentation_is_caught() -> None:
    page = "See `murmura stauts` or `murmura config edit`.\n$ murmura run \\\n  --lora 8"
    assert text_faults(page) == ["no command stauts", "no command config edit", "run has no --lora"]


@pytest.mark.parametrize("command", ["new", "run", "config data"])
@pytest.mark.parametrize(
    ("file", "content", "value"),
    [
        ("table.csv", "id,body\n1,café\n".encode(), "body"),
        ("table.jsonl", '{"id": 1, "body": "café"}\n'.encode(), "body"),
        ("old.txt", "café\n".encode("cp1252"), "cp1252"),
    ],
)
@pytest.mark.sampled
def test_following_a_column_or_encoding_hint_gives_a_working_run_file(
    command: str,
    file: str,
    content: bytes,
    value: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("MURMURA_LISTEN", "/ip4/127.0.0.1/tcp/0")
    monkeypatch.setenv("MURMURA_NOTICES", "off")
    Path(file).write_bytes(content * 2000)
    assert run([*command.split(), file]) == exit_codes.CONFIG
    ((hint, output),) = re.findall(r"`murmura ([^`]+) > (\S+)`", capsys.readouterr().err)

    assert run(shlex.split(hint.replace("PATH", file).replace("NAME", value))) == exit_codes.OK
    Path(output).write_text(capsys.readouterr().out)
    assert run(["config", "check", output]) == exit_codes.OK
    text = bytes(open_text(read_run_file(Path(output))).tokens).decode()
    assert text.count("café") == 2000
    assert "1" not in text
