"""The table of commands, and how a failure becomes a message and an exit code."""

from __future__ import annotations

import contextvars
import difflib
import importlib
import io
import json
import os
import sys
from collections.abc import Sequence
from typing import Any, Final

import click

from murmura.node import exit_codes
from murmura.node.errors import ControlError, NodeError, file_error
from murmura.node.machine.host.command_line import revealed
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.shown import shown_lines

_GROUPS: Final = {
    "Train": {
        "train": "Train a model on your data, alone or with others.",
        "join": "Lend this machine to someone's run.",
        "run": "Start, join or resume a training run.",
        "new": "Generate a run file for your text.",
        "amend": "Change a run's length, learning rate, data or members.",
        "team": "Queue later runs for the same members.",
        "demo": "Run a fault-tolerance demo with several local nodes.",
        "pause": "Pause training and free memory.",
        "resume": "Resume a paused node.",
        "drain": "Stop the node gracefully.",
        "leave": "Hand over what only this node has, and leave for good.",
    },
    "Monitor": {
        "status": "Show the status of the local node or a remote one.",
        "top": "Monitor the run's members, or any nodes, in one table.",
        "peers": "List connected peers.",
        "experts": "List, score or withdraw the run's experts.",
        "id": "Print this node's peer ID and addresses.",
    },
    "Use the model": {
        "chat": "Chat with the trained model.",
        "eval": "Count the questions that the model answers correctly.",
        "serve": "Serve the model with an OpenAI-compatible API.",
        "export": "Export the trained model as safetensors or GGUF.",
        "generate": "Generate text with an exported model.",
        "runs": "List, remove or prune the stored runs.",
        "checkpoints": "List, verify, export or delete local checkpoints.",
    },
    "Manage peers": {
        "invite": "Print an invite that lets others join the run.",
        "connect": "Connect to a joining node by its reply code.",
        "relay": "Relay for nodes that cannot reach each other.",
        "owner": "Print or back up the key that signs amendments.",
        "admit": "Show or edit the run's allowlist.",
        "ban": "Ban a peer.",
        "pardon": "Unban a peer.",
        "bans": "List banned peers.",
    },
    "Set up and troubleshoot": {
        "service": "Run the node in the background.",
        "config": "Show or change settings; check run files and data.",
        "doctor": "Diagnose problems with this machine and its network.",
        "bench": "Benchmark this machine for a run, or for a bug report.",
        "plan": "Estimate a run's time, memory and traffic in each mode.",
        "help": "Print a manual page, such as the run-file reference.",
        "version": "Print the version.",
    },
}
COMMANDS: Final = {name: text for group in _GROUPS.values() for name, text in group.items()}
"""Name -> summary. Kept here so that `murmura --help` imports no command."""
ALIASES: Final = {"stop": "drain", "unban": "pardon"}
_COMMON: Final = (
    *("train", "join", "invite", "status", "pause", "resume", "stop"),
    *("chat", "serve", "export", "runs", "doctor"),
)
SHOWS_ALL: Final = "murmura.shows_all"
"""The key in `Context.meta` that makes the help list every command."""
_MEANT: Final = {
    "finetune": "train",
    "fine-tune": "train",
    "start": "run",
    "ls": "runs",
    "list": "runs",
    "ps": "status",
    "logs": "service logs",
    "rm": "runs rm",
}
"""Commands of other programs."""


class LazyGroup(click.Group):
    """Imports `node.commands.cli.commands.<name>` when that command is run, not before."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        cmd_name = ALIASES.get(cmd_name, cmd_name)
        if cmd_name not in COMMANDS:
            return None
        module = importlib.import_module(f"murmura.node.commands.cli.commands.{cmd_name}")
        command: click.Command = module.command
        return command

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if not ctx.meta.get(SHOWS_ALL):
            _write_overview(formatter)
            return
        labels = {name: f"{name}, {alias}" for alias, name in ALIASES.items()}
        width = max(map(len, [*COMMANDS, *labels.values()]))
        # One unbroken "Commands:" section, as in any click program: scripts read the names from it.
        with formatter.section("Commands"):
            for heading, group in _GROUPS.items():
                formatter.write(f" {heading}:\n")
                formatter.write_dl(
                    [(labels.get(name, name).ljust(width), text) for name, text in group.items()]
                )

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        names = [*COMMANDS, *ALIASES]
        if args and args[0] not in names and not args[0].startswith("-"):
            from murmura.protocols.network.invite import is_invite

            if is_invite(args[0]):
                return super().resolve_command(ctx, ["join", *args])
            word = args[0].lower()
            close = (
                [_MEANT[word]] if word in _MEANT else difflib.get_close_matches(word, names, n=1)
            )
            hint = f"Did you mean {close[0]!r}?" if close else f"Commands: {', '.join(names)}."
            ctx.fail(f"No such command {args[0]!r}. {hint}")
        return super().resolve_command(ctx, args)


def _write_overview(formatter: click.HelpFormatter) -> None:
    with formatter.section("Commands"):
        formatter.write_dl([(name, COMMANDS[ALIASES.get(name, name)]) for name in _COMMON])
    formatter.write_paragraph()
    formatter.write_text(f"`murmura --help-all` lists all {len(COMMANDS)} commands.")


def _print_all_commands(ctx: click.Context, _param: click.Parameter, given: bool) -> None:
    if given and not ctx.resilient_parsing:
        ctx.meta[SHOWS_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()


def _print_version(ctx: click.Context, _param: click.Parameter, given: bool) -> None:
    if given and not ctx.resilient_parsing:
        ctx.exit(run(["version"]))


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Print the version and exit.",
)
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_all_commands,
    help="List all commands and exit.",
)
def murmura() -> None:
    """Decentralized, fault-tolerant training of neural networks over the internet.
    `murmura help` lists the manual, and `murmura help node` has the exit codes.
    """


def run(arguments: Sequence[str], launcher: object = None) -> int:
    """Run one command line and return its exit code. For `launcher`, see `commands.run.Launcher`."""
    arguments = revealed(arguments, os.environ)
    return contextvars.copy_context().run(_run, arguments, launcher)  # commands set variables


def _run(arguments: Sequence[str], launcher: object) -> int:
    try:
        result: Any = murmura.main(
            list(arguments), prog_name="murmura", standalone_mode=False, obj=launcher
        )
    except click.ClickException as error:
        error.show(message := io.StringIO())
        click.echo(_redacted(message.getvalue()), err=True, nl=False)
        return exit_codes.USAGE if isinstance(error, click.UsageError) else exit_codes.FAILED
    except (click.Abort, KeyboardInterrupt):
        return 128 + 2  # as the shell reports a command that SIGINT ended
    except NodeError as error:
        show_error(error, as_json="--json" in arguments)
        return error.exit_code
    except PermissionError as error:
        hint = "check the file's permissions, and that HOME is this user's home"
        refusal = file_error(error, f"cannot access {error.filename or 'a file'}", hint)
        show_error(refusal, as_json="--json" in arguments)
        return refusal.exit_code
    except BrokenPipeError:
        # The reader (head, less) has gone: not our failure. Python would complain when it flushes stdout at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return exit_codes.OK
    return result if isinstance(result, int) else exit_codes.OK


def show_error(error: NodeError, *, as_json: bool) -> None:
    """Print the error and its hint on stderr; with --json, as an object on stdout."""
    reason = _redacted(error.reason)
    hint = _redacted(error.hint)
    click.echo(f"murmura: {complete_hints(shown_lines(reason))}", err=True)
    if hint:
        click.echo(f"  {complete_hints(shown_lines(hint))}", err=True)
    if as_json:
        code = error.code if isinstance(error, ControlError) else type(error).__name__
        body = {"code": code, "reason": reason, "hint": hint or None}
        click.echo(json.dumps({"schema_version": 1, "error": body}))


def _redacted(message: str) -> str:
    from murmura.protocols.network.invite import without_invites  # too slow to load for --help

    return without_invites(message)
