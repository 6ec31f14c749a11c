"""Mapped ports from a rented container's environment."""

import pytest

from murmura.node.errors import BusyError
from murmura.node.machine.rented import with_mapped_port

ANY = "/ip4/0.0.0.0/tcp/"
POD = {"RUNPOD_PUBLIC_IP": "192.0.2.1", "RUNPOD_TCP_PORT_22": "1022"}
BUSY = "999"


def check_free(address):
    if address == ANY + BUSY:
        raise BusyError("in use")


@pytest.mark.parametrize(
    ("environ", "asked", "inner", "outer"),
    [
        (POD | {"RUNPOD_TCP_PORT_4001": "14001"}, 0, 4001, [14001]),
        (POD | {"RUNPOD_TCP_PORT_5000": "15000"}, 5000, 5000, [15000]),
        ({"PUBLIC_IPADDR": "192.0.2.1\n", "VAST_TCP_PORT_70000": "41235"}, 0, 41235, [41235]),
        (POD | {"RUNPOD_TCP_PORT_70000": BUSY, "RUNPOD_TCP_PORT_70001": "2000"}, 0, 2000, [2000]),
        (POD, 0, 0, []),
        (POD | {"RUNPOD_TCP_PORT_4001": "14001"}, 5000, 5000, []),
        (POD | {"RUNPOD_TCP_PORT_4001": "99999"}, 0, 0, []),
        ({"RUNPOD_TCP_PORT_4001": "14001"}, 0, 0, []),
    ],
)
def test_only_a_free_port_that_is_meant_for_the_node_is_used(environ, asked, inner, outer):
    listen, public = with_mapped_port([f"{ANY}{asked}"], environ, check_free)
    assert listen == [f"{ANY}{inner}"]
    assert public == [f"/ip4/192.0.2.1/tcp/{port}" for port in outer]


def test_an_ssh_shell_finds_the_port_in_the_containers_first_process(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "murmura.swarm.runtime.system.readings._FIRST_PROCESS", file := tmp_path / "environ"
    )

    def public(**environ):
        return with_mapped_port([f"{ANY}0"], environ, check_free)[1]

    assert public(SSH_CONNECTION="x") == []
    file.write_bytes(b"PUBLIC_IPADDR=192.0.2.1\0\xff\0VAST_TCP_PORT_4001=14001\0")
    assert public() == []
    assert public(SSH_CONNECTION="x") == ["/ip4/192.0.2.1/tcp/14001"]
    assert public(SSH_CONNECTION="x", PUBLIC_IPADDR="192.0.2.2") == ["/ip4/192.0.2.2/tcp/14001"]
