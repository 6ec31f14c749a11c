"""Which p2pd runs, and what it offers on its port."""

import tempfile
from pathlib import Path

import pytest
import trio

from murmura.node.errors import ConfigError
from murmura.node.machine.host.paths import ENV_P2PD
from murmura.node.machine.p2pd.binary import find_p2pd
from testkit.patience import PATIENCE_S
from tests.node.p2pd.hosts import open_host


def run_in_short_folder(main):
    async def bounded(folder):
        with trio.fail_after(PATIENCE_S):
            return await main(folder)

    with tempfile.TemporaryDirectory(prefix="murmura-") as folder:
        return trio.run(bounded, Path(folder))


async def offers(host, protocol):
    """Propose a protocol by multistream-select, which repeats it or answers "na"."""
    port = int(host.addresses()[0].split("/")[4])
    lines = (f"{line}\n".encode() for line in ("/multistream/1.0.0", protocol))
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(b"".join(bytes([len(line)]) + line for line in lines))
        answer = b""
        while not answer.endswith((b"na\n", f"{protocol}\n".encode())):
            answer += await stream.receive_some()
    return not answer.endswith(b"na\n")


@pytest.mark.process
@pytest.mark.smoke
def test_tcp_offers_only_noise_and_meets_a_build_that_also_offers_tls(tmp_path, monkeypatch):
    earlier = tmp_path / "p2pd"
    earlier.write_text(f'#!/bin/sh\nexec "{find_p2pd()}" "$@" -tls=true\n')
    earlier.chmod(0o700)

    async def main(folder):
        async with open_host(folder / "new") as new:
            monkeypatch.setenv(ENV_P2PD, str(earlier))
            async with open_host(folder / "a") as dialled, open_host(folder / "b") as dialling:
                assert await new.connect(dialled.addresses()[0]) == dialled.peer_id
                assert await dialling.connect(new.addresses()[0]) == new.peer_id
                assert await offers(dialled, "/tls/1.0.0")
                assert not await offers(new, "/tls/1.0.0")
                assert await offers(new, "/noise")

    run_in_short_folder(main)


@pytest.mark.parametrize("name", ["missing", "not executable", "."])
def test_a_chosen_program_that_cannot_run_is_not_replaced_silently(tmp_path, monkeypatch, name):
    (tmp_path / "not executable").touch(0o600)
    monkeypatch.setenv(ENV_P2PD, str(tmp_path / name))
    with pytest.raises(ConfigError, match=f"{ENV_P2PD} names no executable file"):
        find_p2pd()
