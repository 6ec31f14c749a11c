"""The lock that gives one process at a time a node's state directory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from murmura.node.errors import BusyError, NodeError
from murmura.node.machine.control.client import open_control
from murmura.node.machine.host.files import exclusive
from murmura.node.machine.host.paths import Paths

_ASK_S: Final = 2.0


@contextmanager
def state_lock(paths: Paths) -> Iterator[None]:
    """Raises BusyError, which names the run of the other daemon."""
    with ExitStack() as stack:
        try:
            stack.enter_context(exclusive(paths.lock))
        except BusyError as error:
            raise BusyError(error.reason + _for_run(paths), error.hint) from error
        yield


def _for_run(paths: Paths) -> str:
    with suppress(NodeError), open_control(paths) as client:
        run = client.status(timeout_s=_ASK_S)["run"]
        return f" for the run {run['name'] or run['run_id'][:8]}"
    return ""
