"""`murmura serve`'s API on loopback, in a thread."""

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import openai
import trio

from murmura.node.commands.results.source import open_source
from murmura.node.http.completions.scheduler import Scheduler
from murmura.node.http.openai_api import serve_api
from murmura.node.http.server import listen
from murmura.node.machine.host.config import load
from murmura.node.machine.host.http_address import parse_address
from testkit.patience import PATIENCE_S


def opened(folder, *, trust_template=False):
    """Return the model that `murmura serve FOLDER` has."""
    settings = load({"state_dir": str(folder / "state"), "device": "cpu"})
    return open_source(folder, settings, print, trust_template=trust_template).model


@contextmanager
def served(model, scheduler=None, api_key=""):
    """Yield a client whose key is `key`."""
    started, scheduler = Future(), scheduler or Scheduler(parallel=1, queue=4)

    async def main():
        listener, address = await listen(parse_address("0"), option="--listen")
        with trio.CancelScope() as scope:
            started.set_result((address, scope, trio.lowlevel.current_trio_token()))
            await serve_api(listener, model, scheduler, name="letters", api_key=api_key)

    with ThreadPoolExecutor() as pool:
        server = pool.submit(trio.run, main)
        address, scope, token = started.result(PATIENCE_S)
        try:
            with openai.OpenAI(
                base_url=f"http://{address}/v1", api_key="key", max_retries=0, timeout=PATIENCE_S
            ) as client:
                yield client
        finally:
            token.run_sync_soon(scope.cancel)
            server.result()
