"""`murmura version`."""

from __future__ import annotations

import click

from murmura.node.commands.cli.options import json_option, print_json
from murmura.node.machine.host.build import build_id
from murmura.protocols.wire.replies import SOFTWARE_VERSION, WIRE_VERSION


@click.command()
@json_option
def command(*, as_json: bool) -> None:
    """Print the version of the software and of the wire protocol.

    The build is a hash of the source files. It distinguishes installations from different commits.
    """
    build = build_id()
    if as_json:
        versions = {"version": SOFTWARE_VERSION, "build": build, "wire_version": WIRE_VERSION}
        print_json({"schema_version": 1, **versions})
    else:
        click.echo(f"murmura {SOFTWARE_VERSION} (build {build}, wire protocol {WIRE_VERSION})")
