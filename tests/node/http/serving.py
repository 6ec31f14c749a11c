"""The node's HTTP server on its own thread, because the browser's driver blocks."""

import contextlib
import queue
import threading

import trio

from murmura.node.http.listener import BoundedListener
from murmura.node.http.server import listen, serve_app
from murmura.node.machine.host.http_address import HttpAddress
from testkit.patience import PATIENCE_S


@contextlib.contextmanager
def serving(app, port=0):
    """Serve on loopback, and yield the port."""
    started = queue.SimpleQueue()

    async def main():
        inner, address = await listen(HttpAddress("127.0.0.1", port), option="")
        with trio.CancelScope() as scope:
            started.put((address.port, trio.lowlevel.current_trio_token(), scope))
            await serve_app(app, BoundedListener(inner))

    thread = threading.Thread(target=trio.run, args=(main,))
    thread.start()
    bound, token, scope = started.get(timeout=PATIENCE_S)
    try:
        yield bound
    finally:
        token.run_sync_soon(scope.cancel)
        thread.join(PATIENCE_S)
