from __future__ import annotations

import inspect
from typing import Any, cast

import pytest
import torch
from torch import Tensor

from murmura.protocols.run import AdamWSpec, SgdSpec
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.optimizers import FlatAdamW, FlatSgd, TorchOptimizer

ELEMENTS = 300_001  # enough that torch gives several threads a share each, and not an even one


def stepped(dtype: torch.dtype, *, threads: int) -> list[Tensor]:
    """Return parameters and moments after three steps."""
    generator = torch.Generator().manual_seed(0)
    parameters = torch.randn(ELEMENTS, dtype=dtype, generator=generator)
    optimizer = FlatAdamW(AdamWSpec(), parameters, decayed_elements=200_000)
    before = torch.get_num_threads()
    try:
        torch.set_num_threads(threads)
        for step in range(3):
            optimizer.apply(
                torch.randn(ELEMENTS, dtype=dtype, generator=generator), rate=1e-3, step=step
            )
    finally:
        torch.set_num_threads(before)
    return [parameters, optimizer.exp_avg, optimizer.exp_avg_sq]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_step_gives_the_same_bits_for_any_number_of_threads(dtype: torch.dtype) -> None:
    one, two, three = (stepped(dtype, threads=threads) for threads in (1, 2, 3))
    assert all(
        torch.equal(a, b) and torch.equal(a, c) for a, b, c in zip(one, two, three, strict=True)
    )


def test_it_does_what_torchs_adamw_does() -> None:
    spec = AdamWSpec()
    generator = torch.Generator().manual_seed(0)
    ours = torch.randn(10, dtype=torch.float64, generator=generator)
    theirs = [torch.nn.Parameter(part.clone()) for part in torch.split(ours, 5)]
    groups = [
        {"params": [theirs[0]], "weight_decay": spec.weight_decay},
        {"params": [theirs[1]], "weight_decay": 0.0},
    ]
    witness = torch.optim.AdamW(groups, lr=1e-3, betas=(spec.beta1, spec.beta2), eps=spec.eps)
    optimizer = FlatAdamW(spec, ours, decayed_elements=5)
    for step in range(20):
        gradient = torch.randn(10, dtype=torch.float64, generator=generator)
        for parameter, part in zip(theirs, torch.split(gradient, 5), strict=True):
            parameter.grad = part.clone()
        witness.step()
        optimizer.apply(gradient, rate=1e-3, step=step)
    assert torch.allclose(
        ours, torch.cat([parameter.detach() for parameter in theirs]), rtol=1e-13, atol=1e-15
    )


def test_sgd_is_what_torch_computes() -> None:
    spec = SgdSpec(kind="sgd", momentum=0.9, weight_decay=0.01)
    ours = torch.randn(64, dtype=torch.float64)
    theirs = torch.nn.Parameter(ours.clone())
    optimizer = FlatSgd(spec, ours)
    reference = torch.optim.SGD([theirs], lr=0.1, momentum=0.9, weight_decay=0.01)
    for step in range(4):
        gradient = torch.randn(64, dtype=torch.float64)
        optimizer.apply(gradient, rate=0.1, step=step)
        theirs.grad = gradient
        reference.step()
    assert torch.allclose(ours, theirs.detach(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("kind", [torch.optim.RMSprop, torch.optim.Adam, torch.optim.Adagrad])
def test_any_optimizer_of_torch_goes_on_from_a_snapshot(kind: type[torch.optim.Optimizer]) -> None:
    """Two that take the same steps, of which one is loaded half way from the other's vectors, end equal."""
    module, other = torch.nn.Linear(5, 3), torch.nn.Linear(5, 3)
    hosted = HostedModule(module, lambda vector, _: TorchOptimizer(vector, kind))
    loaded = HostedModule(other, lambda vector, _: TorchOptimizer(vector, kind))
    gradients = torch.randn(6, hosted.flat.numel())
    for gradient in gradients[:3]:
        hosted.apply(gradient, rate=0.01)
    loaded.load(hosted.snapshot())
    for gradient in gradients[3:]:
        hosted.apply(gradient.clone(), rate=0.01)
        loaded.apply(gradient.clone(), rate=0.01)
    assert torch.equal(hosted.flat, loaded.flat)
    assert not torch.equal(hosted.flat, torch.zeros_like(hosted.flat))


def test_an_optimizer_of_torch_computes_what_it_computes_alone() -> None:
    module = torch.nn.Linear(4, 2)
    alone = torch.nn.Parameter(
        torch.cat([module.weight.detach().reshape(-1), module.bias.detach()])
    )
    hosted = HostedModule(module, lambda vector, _: TorchOptimizer(vector, torch.optim.Adam))
    reference = torch.optim.Adam([alone], lr=0.01)
    assert torch.equal(hosted.flat, alone.detach())
    for _ in range(3):
        alone.grad = torch.randn(10)
        hosted.apply(alone.grad.clone(), rate=0.01)
        reference.step()
    assert torch.allclose(hosted.flat, alone.detach(), rtol=1e-6, atol=1e-7)


def _optimizers_of_torch() -> list[type[torch.optim.Optimizer]]:
    """Return every class that the installed torch has, so that a new one is found here first."""
    found = [kind for kind in vars(torch.optim).values() if isinstance(kind, type)]
    return [
        kind
        for kind in found
        if issubclass(kind, torch.optim.Optimizer) and kind is not torch.optim.Optimizer
    ]


OPTIONS: list[dict[str, Any]] = [
    {},
    {"momentum": 0.9},
    {"momentum": 0.9, "dampening": 0.5},
    {"momentum": 0.9, "nesterov": True},
    {"momentum": 0.9, "centered": True},
    {"amsgrad": True},
    {"weight_decay": 0.1},
    {"weight_decay": 0.1, "decoupled_weight_decay": True},
    {"lr_decay": 0.1, "initial_accumulator_value": 0.3},
    {"maximize": True},
    {"foreach": True},
    {"foreach": False},
    {"fused": True},
    {"t0": 3.0, "lambd": 0.1},
]
REFUSED = {"Adafactor", "LBFGS", "Muon", "SparseAdam"}
CASES = [
    pytest.param(kind, options, id=f"{kind.__name__}-{'-'.join(options) or 'defaults'}")
    for kind in _optimizers_of_torch()
    for options in OPTIONS
    if options.keys() <= inspect.signature(kind).parameters.keys()
]


def _module() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 2)).double()


def _hosted(kind: type[torch.optim.Optimizer], options: dict[str, Any]) -> HostedModule:
    return HostedModule(_module(), lambda vector, _: TorchOptimizer(vector, kind, **options))


def _values(module: torch.nn.Module) -> Tensor:
    return torch.cat([parameter.detach().reshape(-1) for parameter in module.parameters()])


@pytest.mark.parametrize(("kind", "options"), CASES)
def test_every_optimizer_of_torch_is_the_plain_loop_also_after_a_move_or_is_refused_by_name(
    kind: Any, options: dict[str, Any]
) -> None:
    if kind.__name__ in REFUSED:
        with pytest.raises(ValueError, match=rf"^torch\.optim\.{kind.__name__} cannot be used"):
            _hosted(kind, options)
        return
    plain, hosted = _module(), _hosted(kind, options)
    optimizer = kind(plain.parameters(), lr=0.01, **options)
    for step in range(12):
        if step in (0, 1, 5):  # what is moved is all that it needs, from the first step on
            moved = _hosted(kind, options)
            moved.load(hosted.snapshot())
            hosted = moved
        rate = 0.01 / (1 + step % 3)
        for group in optimizer.param_groups:
            group["lr"] = rate
        for parameter in plain.parameters():
            parameter.grad = torch.randn_like(parameter)
        named = dict(plain.named_parameters())
        gradient = torch.cat(
            [cast("Tensor", named[piece.name].grad).reshape(-1) for piece in hosted.layout.pieces]
        )
        optimizer.step()
        hosted.apply(gradient, rate=rate)
        torch.testing.assert_close(_values(hosted.module), _values(plain), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.SGD, torch.optim.NAdam])
def test_a_state_from_before_single_numbers_were_kept_is_read(
    kind: type[torch.optim.Optimizer],
) -> None:
    hosted = _hosted(kind, {"momentum": 0.9} if kind is torch.optim.SGD else {})
    for _ in range(3):
        hosted.apply(torch.randn_like(hosted.flat), rate=0.01)
    snapshot = hosted.snapshot()
    before = {name: value for name, value in snapshot.items() if not name.startswith("scalars/")}
    assert (before == snapshot) == (kind is not torch.optim.NAdam)  # the others' files are as ever
    loaded = _hosted(kind, {"momentum": 0.9} if kind is torch.optim.SGD else {})
    loaded.load(before)
    loaded.apply(torch.ones_like(hosted.flat), rate=0.01)
    assert loaded.version == 4
    assert torch.isfinite(loaded.flat).all()
    assert not torch.equal(loaded.flat, hosted.flat)


def test_a_step_that_is_undone_leaves_no_trace_in_the_optimizer() -> None:
    tried, spared = (_hosted(torch.optim.NAdam, {}) for _ in range(2))
    gradients = [torch.randn_like(tried.flat) for _ in range(4)]
    for index, gradient in enumerate(gradients):
        if index in (0, 2):
            with pytest.raises(NonFiniteError):
                tried.apply(gradient, rate=float("inf"))
        for hosted in (tried, spared):
            hosted.apply(gradient.clone(), rate=0.01)
    assert torch.equal(tried.flat, spared.flat)
