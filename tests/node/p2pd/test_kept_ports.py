"""The port that was drawn once stays this state folder's, as long as it is free."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from murmura.node.errors import BusyError
from murmura.node.machine.p2pd.kept_ports import KEPT_MAX, KeptPorts

ANY = "/ip4/0.0.0.0/tcp/0"


class Machine:
    """Which ports other programs have."""

    def __init__(self) -> None:
        self.taken: set[str] = set()

    def check(self, address: str) -> None:
        if address.split("/")[4] in self.taken:
            raise BusyError(f"{address} is taken")


def evening(path: Path, machine: Machine, drawn: int, *listen: str) -> list[str]:
    """Start a node that is given this port where any will do, and return what it listens on."""
    ports = KeptPorts(path, check_free=machine.check)
    wished = ports.wished(listen or (ANY,))
    actual = [re.sub("/0$", f"/{drawn}", address) for address in wished]
    ports.keep(listen or (ANY,), actual)
    return actual


def test_a_port_that_was_drawn_is_taken_again(tmp_path: Path) -> None:
    machine = Machine()
    assert evening(tmp_path / "ports", machine, 4001) == ["/ip4/0.0.0.0/tcp/4001"]
    assert evening(tmp_path / "ports", machine, 4002) == ["/ip4/0.0.0.0/tcp/4001"]
    other_interface = evening(tmp_path / "ports", machine, 4002, "/ip4/127.0.0.1/tcp/0")
    assert other_interface == ["/ip4/127.0.0.1/tcp/4001"]


def test_after_a_day_on_another_port_the_node_is_back_at_the_old_one(tmp_path: Path) -> None:
    machine = Machine()
    evening(tmp_path / "ports", machine, 4001)
    machine.taken = {"4001"}
    assert evening(tmp_path / "ports", machine, 4002) == ["/ip4/0.0.0.0/tcp/4002"]
    assert evening(tmp_path / "ports", machine, 4003) == ["/ip4/0.0.0.0/tcp/4002"]
    machine.taken = set()
    assert evening(tmp_path / "ports", machine, 4003) == ["/ip4/0.0.0.0/tcp/4001"]


def test_a_port_that_the_person_names_is_neither_changed_nor_kept(tmp_path: Path) -> None:
    machine = Machine()
    named = "/ip4/0.0.0.0/tcp/5000"
    assert evening(tmp_path / "ports", machine, 4001, named) == [named]
    assert not (tmp_path / "ports").exists()


@pytest.mark.parametrize("damage", [b"", b"\xff" * 9, b"\x81\xa1a\x01", b"\x92\x01\xa3/ip"])
def test_a_damaged_memory_costs_only_the_memory(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / "ports").write_bytes(damage)
    assert evening(tmp_path / "ports", Machine(), 4001) == ["/ip4/0.0.0.0/tcp/4001"]


def test_what_is_kept_is_bounded(tmp_path: Path) -> None:
    machine = Machine()
    for port in range(2 * KEPT_MAX):
        evening(tmp_path / "ports", machine, 6000 + port)
        machine.taken.add(str(6000 + port))
    assert len((tmp_path / "ports").read_bytes()) < 30 * KEPT_MAX
