"""The advice after a failed dial."""

import pytest

from murmura.node.machine.p2pd.dialling import dial_failure


@pytest.mark.parametrize("system", ["Darwin", "Linux"])
def test_only_a_mac_is_told_about_its_local_network_permission(monkeypatch, system):
    monkeypatch.setattr("platform.system", lambda: system)
    advice = dial_failure("all dials failed\n  * dial tcp4: connect: no route to host")
    assert ("Local Network" in advice) == (system == "Darwin")
