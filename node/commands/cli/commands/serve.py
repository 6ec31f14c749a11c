"""`murmura serve`."""

from __future__ import annotations

import re
from typing import IO, Any

import click

from murmura.node.commands.cli.model_options import load_source, model_options
from murmura.node.errors import ConfigError
from murmura.node.machine.host.http_address import parse_address
from murmura.protocols.shown import shown


@click.command()
@click.option(
    "--listen",
    "address",
    default="127.0.0.1:8000",
    show_default=True,
    metavar="[IP:]PORT",
    help="Address to listen on. Any but loopback requires an API key.",
)
@click.option("--api-key", metavar="KEY", help="The key that clients must send.")
@click.option(
    "--api-key-file",
    type=click.File(errors="replace"),
    metavar="FILE",
    help="Read the key from a file, which keeps it out of the shell's history.",
)
@click.option(
    "--parallel",
    type=click.IntRange(1, 32),
    default=4,
    show_default=True,
    metavar="N",
    help="Requests that are answered at once.",
)
@click.option(
    "--queue",
    type=click.IntRange(0, 256),
    default=16,
    show_default=True,
    metavar="N",
    help="Requests that may wait; further ones get status 429.",
)
@model_options
def command(
    *,
    address: str,
    api_key: str | None,
    api_key_file: IO[str] | None,
    parallel: int,
    queue: int,
    **which: Any,
) -> None:
    """Serve MODEL, or the model of this node's run, with an OpenAI-compatible API.

    MODEL is a run's name, an export or a `save_pretrained` directory. The endpoints are
    /v1/models, /v1/completions and /v1/chat/completions.
    """
    try:
        wanted = parse_address(address)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
    key = _key(api_key, api_key_file)
    if not key and not wanted.is_loopback:
        raise ConfigError(
            f"other machines can reach {wanted}, so an API key is required",
            "pass --api-key-file or --api-key",
        )
    source = load_source(**which)
    if source.model.calls is None:
        hint = " without --trust-chat-template" if source.has_unused_template else ""
        click.echo(f"Offered tools are ignored{hint}.", err=True)
    import signal

    import trio

    from murmura.node.http.completions.scheduler import Scheduler
    from murmura.node.http.openai_api import serve_api
    from murmura.node.http.server import listen

    async def serve() -> None:
        listener, bound = await listen(wanted, option="--listen")
        scheduler = Scheduler(parallel=parallel, queue=queue)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                lambda: serve_api(listener, source.model, scheduler, name=source.name, api_key=key)
            )
            with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
                click.echo(f"Serving {shown(source.name)} at http://{bound}/v1")
                await anext(signals)
            nursery.cancel_scope.cancel()

    trio.run(serve)


def _key(given: str | None, file: IO[str] | None) -> str:
    if file is not None:
        if given is not None:
            raise click.UsageError("--api-key and --api-key-file cannot be combined")
        given = file.read(4096).strip()
    if given is not None and not re.fullmatch(r"[!-~]{1,256}", given):
        raise ConfigError("the API key must be 1 to 256 ASCII characters without spaces")
    return given or ""
