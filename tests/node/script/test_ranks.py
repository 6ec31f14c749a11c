"""Which ranks share a model, and what is refused. The other ranks are played by torch's fake backend."""

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

import murmura
from murmura.node.commands.script.ranks import check_single_rank, shared_group
from testkit.node.script.attaching import alone, make_model

REFUSED = "trained by 2 ranks with DDP"


@pytest.fixture(autouse=True)
def two_ranks():
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield
    dist.destroy_process_group()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def ddp(model, **options):
    return DistributedDataParallel(model, init_sync=False, **options)


def test_the_optimizer_wrapper_refuses_without_seeing_the_model():
    wrapped = ddp(make_model(1))
    with pytest.raises(murmura.NodeError, match=REFUSED):
        murmura.Optimizer(None, sgd(wrapped))


def test_a_model_that_is_wrapped_after_attaching_is_refused_at_its_first_step(tmp_path):
    def body(swarm, model):
        optimizer = sgd(model)
        with murmura.attach(optimizer, swarm, model=model):
            _wrapped = ddp(model)
            with pytest.raises(murmura.NodeError, match=f"{REFUSED}\n.*after wrapping"):
                optimizer.step()

    alone(tmp_path, body)


def test_ranks_with_independent_models_are_accepted():
    _other = ddp(make_model(2))
    check_single_rank(sgd(make_model(1)))
    check_single_rank(sgd(ddp(make_model(1), process_group=dist.new_group([0]))))


def test_a_wrapper_is_found_from_the_optimizer_alone():
    wrapped = ddp(make_model(1))
    assert shared_group(sgd(wrapped.module)) is dist.group.WORLD
    assert shared_group(sgd(make_model(2))) is None
    model = wrapped.module
    del wrapped
    assert shared_group(sgd(model)) is None


def test_ranks_on_several_machines_are_one_peer(monkeypatch):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    wrapped = ddp(make_model(1))
    assert shared_group(sgd(wrapped)) is dist.group.WORLD


def test_fsdp1_is_refused_by_name_when_a_trainer_hides_it():
    class FullyShardedDataParallel(torch.nn.Sequential):
        process_group = dist.group.WORLD

    model = make_model(1)
    _wrapped = FullyShardedDataParallel(model)
    with pytest.raises(murmura.NodeError, match="FSDP1"):
        murmura.attach(sgd(model), model=model)
