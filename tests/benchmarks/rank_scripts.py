"""`python -m tests.benchmarks.rank_scripts CASE WRAPPER FOLDER RANK`: one of two ranks of a script."""

import os
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

import murmura
from benchmarks.multi_device.script import wrap
from murmura.node.commands.script import lockstep
from murmura.swarm.runtime.hosting import spool

CASE, WRAPPER, FOLDER, RANK = sys.argv[1], sys.argv[2], Path(sys.argv[3]), int(sys.argv[4])
if dist.is_torchelastic_launched():
    dist.init_process_group("gloo")
else:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{FOLDER / 'store'}", rank=RANK, world_size=2)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 9), nn.Tanh(), nn.Linear(9, 9), nn.Linear(9, 1))
model[2].requires_grad_(requires_grad=False)
wrapped = wrap(model, WRAPPER)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
torch.manual_seed(RANK)


def attach(invite=None, **options):
    strategy = murmura.DiLoCo(local_steps=3, peers_to_start=options.pop("peers", 1))
    listen = ("/ip4/127.0.0.1/tcp/0",)
    return murmura.attach(
        optimizer, invite, model=wrapped, strategy=strategy, listen=listen, **options
    )


def step(scale=1.0):
    optimizer.zero_grad()
    (scale * wrapped(torch.randn(8, 4)).square().mean()).backward()
    optimizer.step()


def assert_ranks_agree(*values):
    whole = [getattr(p, "full_tensor", p.detach)().flatten() for p in model.parameters()]
    ours = torch.cat([*whole, torch.tensor(values, dtype=torch.float32)])
    dist.all_gather(both := [torch.empty_like(ours), torch.empty_like(ours)], ours)
    assert torch.equal(*both)  # false for NaN


def diverges():
    """The rollback restarts the optimizer on every rank, and the schedule is the same on all."""
    with attach(steps=15) as swarm:
        swarm.sync_scheduler(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 15))
        for count in range(100):
            step(float("nan") if count == 4 else 1.0)
            if count > 6:
                assert_ranks_agree(swarm.step, swarm.finished, optimizer.param_groups[0]["lr"])
            if swarm.finished:
                break
        status = swarm.status()["services"]["collective"]
        assert (status["rollbacks"], status["devices"], status["warnings"]) == (1, 2, [])
        assert swarm.finished
        assert swarm.invite.startswith("murmura1")


def offloads():
    spool.LARGE_BYTES = 1
    with attach(steps=6, offload=True, state_dir=FOLDER / "state") as swarm:
        while not swarm.finished:
            step()
        files = [
            line for line in Path("/proc/self/maps").read_text().splitlines() if "/state/" in line
        ]
        assert len(files) >= 3 if RANK == 0 else not files
    assert_ranks_agree()


def is_refused():
    with pytest.raises(murmura.NodeError, match="invite"):
        attach("murmura1nonsense")
    with attach() as swarm:  # a later attempt works
        assert attach() is swarm
        step()
    step()
    assert_ranks_agree(swarm.is_here)


def loses_the_node():
    with attach(steps=12) as swarm:
        step()
        if swarm.swarm:
            swarm.swarm.leave()
        for _ in range(20):
            if not swarm.finished:
                step()
                assert_ranks_agree(swarm.step, swarm.finished, swarm.is_here)
        assert swarm.finished
        assert not swarm.is_here


def leaves_alone():
    """Only rank 0 calls `leave`, and the other one waits for it elsewhere."""
    swarm = attach()
    step()
    if RANK == 0:
        lockstep.MEET_S = 0.5
        swarm.leave()
    assert_ranks_agree()


def waits():
    attach(peers=2)


globals()[CASE]()
dist.destroy_process_group()
