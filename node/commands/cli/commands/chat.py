"""`murmura chat`."""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

import click

from murmura.node.commands.cli.model_options import (
    load_source,
    model_options,
    seed_option,
    temperature_option,
)
from murmura.node.commands.cli.options import FiniteRange
from murmura.node.errors import NodeError
from murmura.protocols.shown import shown, shown_lines

if TYPE_CHECKING:
    from murmura.node.commands.cli.conversation import Conversation

_KEYS: Final = "/clear starts a new conversation, Ctrl-C stops an answer, /exit or Ctrl-D quits."


@click.command(epilog=_KEYS)
@click.option("--system", default="", metavar="TEXT", help="System message.")
@click.option(
    "--max-tokens", type=click.IntRange(1), metavar="N", help="Maximum length of an answer."
)
@temperature_option
@click.option(
    "--top-p",
    type=FiniteRange(0.0, 1.0),
    metavar="P",
    help="Sample from the likeliest tokens whose probabilities sum to P. [default: the model's, or 1]",
)
@click.option(
    "--think/--no-think",
    default=None,
    help="Whether the model reasons before it answers, if its chat template has that switch.",
)
@seed_option
@model_options
def command(
    *,
    system: str,
    max_tokens: int | None,
    temperature: float | None,
    top_p: float | None,
    think: bool | None,
    seed: int | None,
    **which: Any,
) -> None:
    """Chat with MODEL, or with the model of this node's run.

    MODEL is a run's name, an export or a `save_pretrained` directory. Each line of input is
    one message.
    """
    model = load_source(**which).model
    from murmura.node.commands.cli.conversation import Conversation
    from murmura.swarm.inputs.inference.model import RequestError
    from murmura.swarm.inputs.inference.sampling import Sampling

    try:
        model = model.switched({} if think is None else {"enable_thinking": think})
    except RequestError as error:
        raise NodeError(str(error)) from error
    sampling = Sampling.of(model.sampling, temperature=temperature, top_p=top_p, seed=seed)
    conversation = Conversation(model, sampling, system=system, max_tokens=max_tokens)
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(errors="replace")
    interactive = sys.stdin.isatty()
    for line in map(str.strip, _typed_lines() if interactive else sys.stdin):
        if line in ("/exit", "/quit", "/bye"):
            return
        try:
            if line == "/clear":
                conversation.clear()
            elif re.fullmatch(r"/[a-z?]+", line):
                click.echo(_KEYS, err=True)
            elif line:
                _answer(conversation, line)
        except (NodeError, KeyboardInterrupt) as error:
            if not interactive:
                raise
            click.echo(shown_lines(str(error)) or "(stopped)", err=True)


def _typed_lines() -> Iterator[str]:
    with suppress(ImportError):
        import readline  # noqa: F401 - gives `input` line editing and history

    click.echo(_KEYS, err=True)
    with suppress(EOFError):
        while True:
            try:
                yield input("> ")
            except KeyboardInterrupt:
                click.echo("\n(/exit or Ctrl-D quits)", err=True)
    click.echo()


def _answer(conversation: Conversation, question: str) -> None:
    from murmura.swarm.inputs.inference.model import RequestError

    step = conversation.step
    try:
        with closing(conversation.ask(question)) as pieces:
            for piece in pieces:  # a model may have learned escape sequences
                click.echo("\t".join(map(shown_lines, piece.split("\t"))), nl=False)
    except RequestError as error:
        raise NodeError(str(error)) from error
    finally:
        click.echo()
    if conversation.dropped_turns:
        click.echo("(the oldest messages no longer fit the model's context)", err=True)
    if conversation.expert is not None:
        click.echo(f"(expert: {shown(conversation.expert)})", err=True)
    if conversation.step != step:
        click.echo(f"(answered with the weights of step {conversation.step})", err=True)
