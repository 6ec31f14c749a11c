"""Models, optimizers and loops as people have them: each trains with a friend whose own are plain, and both end with one model."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import murmura
from murmura.node.commands.script.attach import attach
from murmura.node.commands.script.attachable import Trained, innermost, trained_by
from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.optimizer import attached_run
from murmura.node.errors import ConfigError
from murmura.swarm.training.script.identity import difference
from testkit.node.script.scripts import play

STEPS = 12
TOGETHER = murmura.DiLoCo(
    local_steps=4, outer_rate=0.7, outer_momentum=0.5, peers_to_start=2, gather_ceiling_s=60.0
)


class Net(nn.Module):
    """Reads tokens; its head is its embedding, and its norm has statistics."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(16, 8)
        self.inner = nn.Linear(8, 8)
        self.norm = nn.BatchNorm1d(8)
        self.head = nn.Linear(8, 16, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        x = self.norm(self.inner(x.to(self.inner.weight.dtype)).to(self.norm.weight.dtype))
        logits: Tensor = self.head(x.to(self.head.weight.dtype))
        return logits.float()


@dataclass
class Loop:
    """An ordinary one; `step` is what people change."""

    model: Any
    optimizer: Any
    after: Callable[[], Any] = lambda: None
    before: Callable[[], Any] = lambda: None
    backward: Callable[[Tensor], Any] = field(default=lambda loss: loss.backward())
    batches: int = 1

    def step(self, generator: torch.Generator) -> None:
        self.optimizer.zero_grad()
        for _ in range(self.batches):
            tokens = torch.randint(16, (8,), generator=generator)
            loss = F.cross_entropy(self.model(tokens), (tokens + 1) % 16)
            self.backward(loss / self.batches)
        self.before()
        self.optimizer.step()
        self.after()


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.05)


def plain(seed: int) -> Loop:
    model = Net(seed)
    return Loop(model, sgd(model))


def bfloat16(seed: int) -> Loop:
    model = Net(seed).bfloat16()
    return Loop(model, sgd(model))


def float16(seed: int) -> Loop:
    model = Net(seed).half()
    return Loop(model, sgd(model))


def mixed_dtypes(seed: int) -> Loop:
    model = Net(seed)
    model.inner.bfloat16()
    return Loop(model, torch.optim.AdamW(model.parameters(), lr=0.01))


def compiled(seed: int) -> Loop:
    model = torch.compile(Net(seed), backend="eager")
    return Loop(model, torch.optim.AdamW(model.parameters(), lr=0.01, foreach=True))


def accumulated_clipped_and_scheduled(seed: int) -> Loop:
    model = Net(seed)
    adamw = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(adamw, max_lr=0.02, total_steps=1000)
    return Loop(
        model,
        adamw,
        schedule.step,
        lambda: nn.utils.clip_grad_norm_(model.parameters(), 1.0),
        batches=3,
    )


def two_groups(seed: int) -> Loop:
    model = Net(seed)
    small = [p for p in model.parameters() if p.ndim < 2]
    large = [p for p in model.parameters() if p.ndim > 1]
    groups = [{"params": large, "weight_decay": 0.1}, {"params": small, "lr": 0.1}]
    return Loop(model, torch.optim.Adam(groups, lr=0.01))


def accelerated(seed: int) -> Loop:
    accelerate = pytest.importorskip("accelerate", reason="the extra `transformers` is missing")
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=1)
    net = Net(seed)
    model, optimizer = accelerator.prepare(net, sgd(net))
    return Loop(model, optimizer, backward=accelerator.backward)


def adapted(seed: int, base: torch.dtype = torch.float32) -> Loop:
    """LoRA by peft, on frozen weights that all have in common."""
    peft = pytest.importorskip("peft", reason="the extra `transformers` is missing")
    whole = Net(0).to(base)
    torch.manual_seed(seed)
    # With peft's default scale, SGD diverges on this model in some orders of steps and rounds.
    config = peft.LoraConfig(r=2, lora_alpha=1, target_modules=["inner"])
    model = peft.get_peft_model(whole, config)
    return Loop(model, sgd(model))


def adapted_bfloat16(seed: int) -> Loop:
    return adapted(seed, torch.bfloat16)


def statistics_of(model: nn.Module) -> Tensor:
    (found,) = [b for name, b in model.named_buffers() if name.endswith("running_mean")]
    return found.float()


def train_together(folder: Path, *loops: Loop, average_statistics: bool = False) -> None:
    def script(place: int) -> Callable[[Swarm], None]:
        def run(swarm: Swarm) -> None:
            loop, generator = loops[place], torch.Generator().manual_seed(place)
            with attach(
                loop.optimizer, swarm, model=loop.model, average_statistics=average_statistics
            ) as attached:
                while not attached.finished:
                    loop.step(generator)

        return run

    spec = trained(loops[0], statistics=average_statistics).spec
    run = attached_run("test", spec, TOGETHER, steps=STEPS)
    play(folder, run, *(script(place) for place in range(len(loops))))


def trained(loop: Loop, *, statistics: bool = False) -> Trained:
    return trained_by(innermost(loop.optimizer), loop.model, statistics=statistics)


@pytest.mark.parametrize(
    ("kind", "friend"),
    [
        (bfloat16, plain),
        (float16, plain),
        (mixed_dtypes, plain),
        (compiled, plain),
        (accumulated_clipped_and_scheduled, plain),
        (two_groups, plain),
        (accelerated, plain),
        (adapted_bfloat16, adapted),
    ],
)
@pytest.mark.sampled
def test_every_kind_of_model_trains_with_a_plain_friend(
    kind: Callable[[int], Loop], friend: Callable[[int], Loop], tmp_path: Path
) -> None:
    loops = friend(1), kind(2)
    train_together(tmp_path, *loops)
    ends = [dict(trained(loop).named) for loop in loops]
    for name, mine in ends[0].items():
        assert torch.equal(mine.to(ends[1][name].dtype), ends[1][name]), name
    statistics = [statistics_of(loop.model) for loop in loops]
    assert not torch.equal(*statistics), "a norm has its own peer's"


def test_statistics_of_norms_are_averaged_if_wanted(tmp_path: Path) -> None:
    loops = plain(1), plain(2)
    train_together(tmp_path, *loops, average_statistics=True)
    for name, mine in loops[0].model.named_buffers():
        if "running" in name:
            assert torch.equal(mine, loops[1].model.get_buffer(name))
            assert mine.abs().sum() > 0
    assert (loops[0].model.norm.running_var >= 0).all()


def test_a_base_in_four_bits_is_another_one_than_in_bfloat16() -> None:
    """Packed as bitsandbytes packs it: two numbers in a byte. Friends who all have it in four bits meet."""

    class Packed(nn.Module):
        def __init__(self, packed: bool) -> None:
            super().__init__()
            generator = torch.Generator().manual_seed(0)
            weight = torch.randn(8, 8, generator=generator).bfloat16()
            if packed:
                weight = (weight.view(-1, 2).float().sum(1, keepdim=True) * 8).to(torch.uint8)
            self.base = nn.Parameter(weight, requires_grad=False)
            self.adapter = nn.Parameter(torch.zeros(2, 8))

    def spec(packed: bool) -> Any:
        model = Packed(packed)
        return trained(Loop(model, sgd(model))).spec

    assert spec(True) == spec(True)
    assert "quantized on only one side" in difference(spec(True), spec(False))


class FullyShardedDataParallel(nn.Sequential):
    """Has the name of torch's, which wants a process group."""


class CopyingAdam(torch.optim.Adam):
    """As apex' FusedAdam(master_weights=True)."""

    param_groups_master: Any = None


def test_what_is_sharded_or_keeps_a_second_copy_of_the_weights_is_refused_by_name() -> None:
    model = FullyShardedDataParallel(nn.Linear(2, 2))
    with pytest.raises(ConfigError, match="sharded by FSDP1"):
        attach(sgd(model), model=model)
    net = Net(1)
    with pytest.raises(ConfigError, match=r"CopyingAdam cannot take part: it keeps a second copy"):
        attach(CopyingAdam(net.parameters()), model=net)
    copies = [nn.Parameter(p.detach().float()) for p in copy.deepcopy(net).parameters()]
    with pytest.raises(ConfigError, match="keep a second copy of the weights are not supported"):
        attach(torch.optim.SGD(copies, lr=0.1), model=net)
    with pytest.raises(ConfigError, match="DeepSpeed"):
        attach(deepspeed_optimizer(net), model=net)


def deepspeed_optimizer(net: nn.Module) -> torch.optim.Optimizer:
    kind = type("DeepSpeedZeroOptimizer", (torch.optim.SGD,), {"__module__": "deepspeed.runtime"})
    made: torch.optim.Optimizer = kind(net.parameters(), lr=0.1)
    return made
