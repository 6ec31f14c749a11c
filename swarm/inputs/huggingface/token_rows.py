"""Find the tokens that a pretrained model has never learned, from their rows in its weights.

Pretraining does not show the tokens that are reserved for chats, tools or reasoning, so their rows
in the embedding and the head stay almost equal. No adapter in the layers between can tell them apart.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.causal_lm import outline
from murmura.swarm.inputs.huggingface.foreign_adapters import targets_for
from murmura.swarm.inputs.huggingface.weights import Weights, end_names
from murmura.swarm.inputs.model_files.config import open_composite, open_config
from murmura.swarm.inputs.model_files.folder import weight_files
from murmura.swarm.inputs.model_files.offline import offline

Fetch: TypeAlias = Callable[[Path, range], None]
"""Downloads these bytes of a weight file that has only its header."""

_CLOSE: Final = 0.05
"""Relative to a row's length. In SmolLM2-135M, reserved tokens are within 0.02 of each other, and
99% of ordinary tokens are at least 0.38 from any other."""
_CENTRAL: Final = 0.25
"""Relative to the usual distance from the mean row, where `resize_token_embeddings` puts new ones."""
_BLOCK_ROWS: Final = 1024
_FETCHED_BLOCK_ROWS: Final = 32
_SAMPLED_BLOCKS: Final = 8


class UntrainedRows(NamedTuple):
    tokens: frozenset[int] = frozenset()
    targets: tuple[str, ...] = ()
    """The LoRA targets that train them: the embedding, the head or both."""
    deviation: float = 0.0
    """The usual size of an element in the last of these matrices."""


def untrained_rows(
    folder: Path, *, read: Collection[int], written: Collection[int], fetch: Fetch | None = None
) -> UntrainedRows:
    """Test the embedding for the tokens `read`, and the head for those `written`. Raises DataError.

    Args:
      fetch: for a model whose weights are elsewhere. The rows are then compared only with their
        neighbours, where reserved tokens are, and with a sample.
    """
    if not (read or written):
        return UntrainedRows()
    with offline():
        config = open_composite(folder) or open_config(folder)
        network = outline(config)
        weights = Weights(weight_files(folder), network, tied=config.tie_word_embeddings)
        text_modules = end_names(outline(open_config(folder)))
    tokens: set[int] = set()
    modules = set()
    deviation = 0.0
    for name, module, used in zip(end_names(network), text_modules, (read, written), strict=True):
        if not (used and weights.covers([f"{name}.weight"])):
            continue
        found, usual = _untrained_in(network, weights, f"{name}.weight", used, fetch)
        if found:
            tokens |= found
            modules.add(module)
            deviation = usual
    targets = tuple(targets_for(modules, folder)) if modules else ()
    return UntrainedRows(frozenset(tokens), targets, deviation)


def _untrained_in(
    network: Any, weights: Weights, name: str, tokens: Collection[int], fetch: Fetch | None
) -> tuple[set[int], float]:
    count = len(network.get_parameter(name))
    if fetch is None:
        spans = _blocks(range(count), _BLOCK_ROWS)
    else:
        spans = _surroundings(tokens, count)
        for span in spans:
            for place in weights.places_of_rows(name, span):
                fetch(*place)

    return _indistinct(sorted(tokens), spans, lambda span: weights.rows(name, span).float())


def _indistinct(
    tokens: list[int], spans: list[range], read: Callable[[range], Tensor]
) -> tuple[set[int], float]:
    """Return the tokens whose rows are close to another row, to zero or to the mean, and the deviation.

    The loops keep no new tensor, which would stop the allocator from reusing a block's memory.
    """
    rows = torch.cat([read(range(token, token + 1)) for token in tokens])
    mean = torch.zeros(rows.size(1))
    for span in spans:
        mean += read(span).sum(0)
    mean /= sum(map(len, spans))
    nearest = torch.full((len(tokens),), torch.inf)
    spreads: list[float] = []
    for span in spans:
        block = read(span)
        is_own = torch.tensor(tokens)[:, None] == torch.tensor(span)
        distances = torch.cdist(rows, block).masked_fill(is_own, torch.inf)
        torch.minimum(nearest, distances.amin(1), out=nearest)
        spreads += (block - mean).norm(dim=1).tolist()
    if not (spread := statistics.median_low(spreads)):  # no row is distinct, so none stands out
        return set(), 0.0
    lengths = rows.norm(dim=1)
    is_untrained = (
        (nearest <= _CLOSE * lengths)
        | (lengths <= _CLOSE * spread)
        | ((rows - mean).norm(dim=1) <= _CENTRAL * spread)
    )
    return set(itertools.compress(tokens, is_untrained.tolist())), spread / len(mean) ** 0.5


def _surroundings(tokens: Iterable[int], count: int) -> list[range]:
    """Return the rows around these tokens, and evenly spaced others, in ascending order."""
    blocks = _blocks(range(count), _FETCHED_BLOCK_ROWS)
    near = {token // _FETCHED_BLOCK_ROWS + step for token in tokens for step in (-1, 0, 1)}
    stride = max(1, len(blocks) // _SAMPLED_BLOCKS)
    spans: list[range] = []
    for index, block in enumerate(blocks):
        if index in near or index % stride == stride // 2:
            joins = spans and spans[-1].stop == block.start and len(spans[-1]) < _BLOCK_ROWS
            spans.append(range(spans.pop().start, block.stop) if joins else block)
    return spans


def _blocks(rows: range, size: int) -> list[range]:
    return [rows[start : start + size] for start in rows[::size]]
