"""The trio side of one DHT process: start it, send it requests, and detect its exit."""

from __future__ import annotations

import itertools
import logging
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final, TypeVar

import trio

from murmura.node.errors import NodeError
from murmura.node.machine.dht.messages import (
    LENGTH,
    Answer,
    Failed,
    Question,
    answer_untrusted,
    body_length_untrusted,
    pack_question,
)
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.runtime.system.tether import tethered_group

log = logging.getLogger(__name__)

SEND_S: Final = 5.0
"""The process reads continuously, so it is hung if a send takes this long."""
LOG_LINE_BYTES_MAX: Final = 500

AnswerT = TypeVar("AnswerT", bound=Answer)


class DhtProcessError(NodeError):
    """The DHT process exited or failed a request. The DHT client restarts it."""

    retryable = True


class DhtLink:
    """Sends concurrent requests to one DHT process."""

    def __init__(self, stream: trio.SocketStream, pid: int) -> None:
        self._stream = stream
        self.pid = pid
        self.closed = trio.Event()
        """Set when the process has exited or is abandoned."""
        self._numbers = itertools.count()
        self._sending = trio.Lock()
        self._waiting: dict[int, trio.MemorySendChannel[Any]] = {}

    async def ask(self, question: Question, shape: type[AnswerT], deadline_s: float) -> AnswerT:
        """Return the response, decoded as `shape`. Raises DhtProcessError, also on timeout."""
        number = next(self._numbers)
        send, receive = trio.open_memory_channel[Any](1)
        self._waiting[number] = send
        try:
            with trio.fail_after(deadline_s):
                await self._send(pack_question(number, question))
                answer = await receive.receive()
        except trio.TooSlowError as error:
            reason = f"the dht process did not answer {type(question).__name__} in {deadline_s:g} s"
            raise DhtProcessError(reason) from error
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel) as error:
            raise DhtProcessError("the dht process is gone") from error
        finally:
            del self._waiting[number]
        return _checked(answer, shape)

    async def read_answers(self) -> None:
        """Dispatch responses until the process disconnects, then release all waiters."""
        try:
            while True:
                length = body_length_untrusted(await self._receive_exactly(LENGTH.size))
                number, answer = answer_untrusted(await self._receive_exactly(length))
                if number in self._waiting:  # otherwise the caller has given up
                    self._waiting[number].send_nowait(answer)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        except RemoteProtocolError as error:
            log.warning("dht process violated its protocol: %s", error)
        finally:
            self.give_up()

    def give_up(self) -> None:
        """Let the supervisor end this process and start another."""
        self.closed.set()
        for waiting in self._waiting.values():
            waiting.close()

    async def _send(self, data: bytes) -> None:
        """Send a whole request or abandon the process: a truncated one would corrupt the stream."""
        async with self._sending:
            if self.closed.is_set():
                raise trio.ClosedResourceError
            with trio.move_on_after(SEND_S) as scope:
                scope.shield = True
                await self._stream.send_all(data)
            if scope.cancelled_caught:
                self.give_up()
                raise trio.BrokenResourceError

    async def _receive_exactly(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            part = await self._stream.receive_some(count - len(data))
            if not part:
                raise trio.BrokenResourceError
            data += part
        return bytes(data)


@asynccontextmanager
async def dht_process(p2pd_socket: Path, runtime_dir: Path) -> AsyncIterator[DhtLink]:
    """Run a DHT process during the block. It has no state to save, so it is stopped by SIGKILL."""
    ours, theirs = trio.socket.socketpair()
    with ours:
        with theirs:
            process = _spawn(theirs.fileno(), p2pd_socket, runtime_dir)
        try:
            link = DhtLink(trio.SocketStream(ours), process.pid)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.read_answers)
                nursery.start_soon(_relay_log, process)
                try:
                    yield link
                finally:
                    link.give_up()
                    nursery.cancel_scope.cancel()
        finally:
            process.kill()
            process.wait()


def _spawn(control_fd: int, p2pd_socket: Path, runtime_dir: Path) -> subprocess.Popen[bytes]:
    """Start the interpreter. `-P` keeps the current directory out of the import path."""
    arguments = ["--control-fd", str(control_fd), "--p2pd", str(p2pd_socket)]
    arguments += ["--runtime-dir", str(runtime_dir)]
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "murmura.node.machine.dht.process", *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        pass_fds=(control_fd,),
        process_group=tethered_group(),
    )


async def _relay_log(process: subprocess.Popen[bytes]) -> None:
    """Forward the process's stderr to our log line by line, bounded and escaped."""
    assert process.stderr is not None
    with process.stderr as pipe:
        async with trio.lowlevel.FdStream(os.dup(pipe.fileno())) as stream:
            pending = b""
            async for chunk in stream:
                *lines, pending = (pending + chunk).split(b"\n")
                pending = pending[-LOG_LINE_BYTES_MAX:]
                for line in lines:
                    text = line[:LOG_LINE_BYTES_MAX].decode(errors="replace")
                    log.info("dht process says: pid=%d %r", process.pid, text)


def _checked(answer: Any, shape: type[AnswerT]) -> AnswerT:
    if isinstance(answer, Failed):
        raise DhtProcessError(f"the dht process failed: {answer.reason}")
    try:
        return decode(shape, answer)
    except SchemaError as error:
        raise DhtProcessError(f"the dht process sent an unexpected response: {error}") from error
