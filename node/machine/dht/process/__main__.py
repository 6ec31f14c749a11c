"""The entry point of the DHT process."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import socket
import sys
from pathlib import Path

from murmura.node.machine.dht.process import lean_hivemind  # noqa: F401 - must come before hivemind

# isort: split
from hivemind.utils.logging import use_hivemind_log_handler

from murmura.node.machine.dht.process.directory_node import DirectoryNode
from murmura.node.machine.dht.process.serving import serve

log = logging.getLogger(__name__)


async def _wait_until_p2pd_is_gone(p2pd: Path) -> None:
    """Hold an idle connection to p2pd to detect its exit immediately, which hivemind does not."""
    reader, writer = await asyncio.open_unix_connection(str(p2pd))
    try:
        await reader.read(1)
    finally:
        writer.close()


async def _run(control: socket.socket, p2pd: Path, runtime_dir: Path) -> str:
    """Serve until the daemon or p2pd is gone; return which."""
    node = await DirectoryNode.create(p2pd, runtime_dir)
    daemon_gone = asyncio.create_task(serve(control, node.answer))
    p2pd_gone = asyncio.create_task(_wait_until_p2pd_is_gone(p2pd))
    done, _ = await asyncio.wait({daemon_gone, p2pd_gone}, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    return "the daemon hung up" if daemon_gone in done else "p2pd is gone"


def main() -> int:
    """Parse the arguments and serve."""
    parser = argparse.ArgumentParser(
        prog="murmura.node.machine.dht.process", description="Started by the daemon."
    )
    parser.add_argument("--control-fd", type=int, required=True)
    parser.add_argument("--p2pd", type=Path, required=True)
    parser.add_argument("--runtime-dir", type=Path, required=True)
    arguments = parser.parse_args()
    use_hivemind_log_handler("nowhere")
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s %(name)s %(message)s")
    logging.getLogger("hivemind").setLevel(logging.ERROR)  # its warnings quote what peers sent
    control = socket.socket(fileno=arguments.control_fd)
    try:
        reason = asyncio.run(_run(control, arguments.p2pd, arguments.runtime_dir))
    except OSError as error:  # p2pd is just being restarted: the daemon starts us again
        log.warning("p2pd cannot be reached: %s", error)
        return 1
    log.info("leaving: reason=%s pid=%d", reason, os.getpid())
    return 0


if __name__ == "__main__":
    sys.exit(main())
