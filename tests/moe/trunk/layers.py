"""A layer of remote experts that is spread over several nodes."""

from __future__ import annotations

import torch
from torch import Tensor

from murmura.moe.trunk.layer import RemoteMixtureOfExperts
from testkit.moe.nodes import GRID, WIDTH, Node, until_known

UIDS = list(GRID.uids())


def layer_of(node: Node, **options: object) -> RemoteMixtureOfExperts:
    torch.manual_seed(3)
    return RemoteMixtureOfExperts(node.peer.network, GRID, WIDTH, **{"k": 2, **options})  # type: ignore[arg-type]


def rows(count: int = 12) -> Tensor:
    return torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(5))


async def spread(made: list[Node] | tuple[Node, ...]) -> None:
    """Put two experts on each of the second and the third node, and wait until the first knows all."""
    for index, uid in enumerate(UIDS):
        await made[1 + index // 2].serve(uid)
    await until_known(made[0], len(UIDS))
