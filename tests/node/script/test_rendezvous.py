"""How ranks find rank 0."""

import socket
import time

import pytest

from murmura.node.commands.script import rendezvous
from murmura.node.errors import ConfigError
from testkit.patience import PATIENCE_S


def test_only_a_connection_with_the_token_becomes_a_rank():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        socket.create_connection(address).close()
        channels = [rendezvous._dial(address, "wrong", 1), rendezvous._dial(address, "right", 2)]
        channels.append(rendezvous._accept(listener, "right", time.monotonic() + PATIENCE_S))
        assert channels[-1].receive()["rank"] == 2
        with pytest.raises(TimeoutError):
            rendezvous._accept(listener, "right", time.monotonic() + 0.01)
    for channel in channels:
        channel.close()


def test_a_rank_on_another_machine_is_told_what_to_set(tmp_path):
    with pytest.raises(ConfigError, match="set MASTER_ADDR"):
        rendezvous._dial(str(tmp_path / "absent"), "token", 1)
