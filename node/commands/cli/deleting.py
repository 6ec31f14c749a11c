"""The question before a command deletes stored work."""

from __future__ import annotations

import click

from murmura.node.errors import NodeError


def confirm_deleting(question: str) -> None:
    """Raise NodeError unless the user agrees."""
    try:
        click.confirm(question, abort=True, err=True)
    except click.Abort as error:
        raise NodeError("nothing was deleted", "--yes confirms without a question") from error
