"""A worker process. Its only argument is the descriptor of its channel to the learner."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

from murmura.swarm.runtime.hosting.channel import Channel, ChannelClosedError
from murmura.swarm.runtime.hosting.progress import Activity
from murmura.swarm.runtime.hosting.threads import load_torch

_HEARTBEAT_S: Final = 1.0


def main(descriptor: int) -> NoReturn:
    """Serve until the channel closes. Signals are for the node, which needs its workers to drain."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    logging.basicConfig(format="worker: %(message)s")
    channel = Channel(socket.socket(fileno=descriptor))
    activity = Activity()
    folder = None
    try:
        start = channel.receive()
        folder = start["folder"]
        threading.Thread(target=_beat, args=(channel, activity, folder), daemon=True).start()
        with activity:
            load_torch(start["setup"]["threads"])
            from murmura.swarm.training.learner.workers.worker import Worker

            worker = Worker(channel, start)
        while True:
            message = channel.receive()
            with activity:
                worker.handle(message)
    except Exception as error:  # noqa: BLE001 - the learner reports it
        with suppress(ChannelClosedError):
            channel.send("failed", reason=str(error).strip().partition("\n")[0] or repr(error))
            while True:  # exiting now could hide the reason behind a broken collective
                channel.receive()
    _exit(folder)


def _beat(channel: Channel, activity: Activity, folder: str) -> None:
    """Report progress while there is a task, and end the process once the learner is gone."""
    with suppress(ChannelClosedError):
        while True:
            time.sleep(_HEARTBEAT_S)
            if activity.task_seconds:
                channel.send("alive", stalled_s=activity.stalled_seconds())
    _exit(folder)


def _exit(folder: str | None) -> NoReturn:
    """Skip the interpreter's cleanup, which would wait for a collective in progress."""
    if folder is not None:
        shutil.rmtree(folder, ignore_errors=True)
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]))
