"""`murmura help`: the manual's chapters, which are files of the package, and the help of a command."""

from __future__ import annotations

from importlib.resources import files
from importlib.resources.abc import Traversable

import click


@click.command()
@click.argument("topic", required=False)
@click.pass_context
def command(context: click.Context, *, topic: str | None) -> None:
    """Print a manual page, an example or a command's help.

    Without TOPIC, list the pages and examples.
    """
    chapters = {
        chapter.name: chapter for chapter in files("murmura.node.cli").joinpath("topics").iterdir()
    }
    if topic is None:
        width = max(map(len, chapters))
        for name in sorted(chapters):
            click.echo(f"murmura help {name:<{width}}  {_title(chapters[name])}")
        return
    if topic in chapters:
        click.echo(chapters[topic].read_text("utf-8"), nl=False)
        return
    group = context.find_root().command
    found = group.get_command(context, topic) if isinstance(group, click.Group) else None
    if found is None:
        raise click.UsageError(
            f"no help on {topic!a}; available topics: {', '.join(sorted(chapters))}"
        )
    with click.Context(found, info_name=topic, parent=context.find_root()) as theirs:
        click.echo(found.get_help(theirs))


def _title(chapter: Traversable) -> str:
    """Return the first line: a heading in a text, a sentence in a script."""
    with chapter.open("r", encoding="utf-8") as file:
        return file.readline().strip().strip('#"').strip()
