"""`--device mps`, with the simulated accelerator in the place of a Mac's GPU."""

from __future__ import annotations

import pytest
import torch

from murmura.node.commands.doctor.gpu_check import check_gpus
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run_file.reading import check_node_options, options_of, read_run_file
from murmura.swarm.runtime.hosting import device
from murmura.swarm.runtime.hosting.errors import DeviceError
from tests.devices.card import CARD, NAME
from tests.devices.nodes import train_on
from tests.devices.runs import TABLES, write_run


@pytest.fixture
def metal(card, monkeypatch):
    """The card without float64. Murmura sees only the functions that `torch.mps` has too."""

    class Metal:
        def __getattr__(self, name):
            getattr(torch.mps, name)
            return getattr(torch.card, name)

    card.has_float64 = False
    card.is_metal = True
    monkeypatch.setattr(device, "ACCELERATOR", "cuda")
    monkeypatch.setattr(device, "METAL", "card")
    monkeypatch.setattr(device, "_metal", Metal)
    return card


def test_it_is_used_on_request_once_it_matches_the_cpu(metal):
    with pytest.raises(TypeError, match="float64"):
        torch.ones(1, device=CARD).double()
    assert device.find_device("auto") == "cpu"
    assert device.find_devices("mps") == [NAME]
    metal.capacity = metal.used + (1 << 20)
    assert device.free_bytes(NAME) == 1 << 20
    assert device.peak_bytes(NAME) == metal.peak
    (finding,) = check_gpus("mps")
    assert "(Apple GPU, 0 GB shared) matches the CPU" in finding.detail
    metal.product_factor = 1.05
    with pytest.raises(DeviceError, match="wrong results"):
        device.find_device("mps")


def test_a_machine_without_it_says_so(card):
    card.require_simulation()
    (finding,) = check_gpus("mps")
    assert not finding.ok
    assert "no Apple GPU" in finding.detail


def test_a_float64_run_is_refused(tmp_path):
    path, options = write_run(tmp_path, "pipeline"), options_of(NodeConfig(device="mps"))
    check_node_options(read_run_file(path), options)
    path.write_text(path.read_text().replace("[model]", '[model]\ndtype = "float64"'))
    with pytest.raises(ConfigError, match="float64"):
        check_node_options(read_run_file(path), options)


@pytest.mark.slow
@pytest.mark.parametrize("mode", TABLES)
def test_every_mode_trains_without_float64(metal, tmp_path, mode):
    ours, _ = train_on(write_run(tmp_path, mode, peers=2), "mps", "cpu")
    assert metal.products > 40  # more than the check of the device
    assert all(tensor.isfinite().all() for tensor in ours.values())


@pytest.mark.slow
@pytest.mark.parametrize("mode", TABLES)
def test_every_mode_recovers_from_metals_out_of_memory_error(metal, tmp_path, mode):
    metal.allocation_max = 100_000
    train_on(write_run(tmp_path, mode), "mps")
    assert metal.refused
