"""A model that several ranks share is refused. The other ranks are played by torch's fake backend."""

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

import murmura
from murmura.node.script.ranks import check_single_rank
from tests.node.script.test_attach import make_model
from tests.node.script.test_habits import alone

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


@pytest.mark.parametrize("is_hidden", [False, True])
def test_attach_refuses_before_it_opens_the_network(is_hidden, monkeypatch):
    monkeypatch.delattr("murmura.node.script.attach.join")
    wrapped = ddp(make_model(1))
    with pytest.raises(murmura.NodeError, match=REFUSED):
        murmura.attach(sgd(wrapped), model=wrapped.module if is_hidden else wrapped)


def test_the_optimizer_wrapper_refuses_without_seeing_the_model():
    wrapped = ddp(make_model(1))
    with pytest.raises(murmura.NodeError, match=REFUSED):
        murmura.Optimizer(None, sgd(wrapped))


def test_a_model_that_is_wrapped_after_attaching_is_refused_at_its_first_step(tmp_path):
    def body(swarm, model):
        optimizer = sgd(model)
        with murmura.attach(optimizer, swarm, model=model):
            _wrapped = ddp(model)
            with pytest.raises(murmura.NodeError, match=REFUSED):
                optimizer.step()

    alone(tmp_path, body)


def test_ranks_with_independent_models_are_accepted():
    _other = ddp(make_model(2))
    check_single_rank(sgd(make_model(1)))
    check_single_rank(sgd(ddp(make_model(1), process_group=dist.new_group([0]))))
