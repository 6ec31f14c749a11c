"""The computation of one training sample, on which every forecast is based."""

from __future__ import annotations

from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer


def mean_tokens(run: RunSpec) -> float:
    """Return the length of an average sample. `model.context` is only that of the longest."""
    has_lengths = run.has_examples or run.data.is_private
    return (has_lengths and run.data.example_tokens) or run.model.context


def work_tokens(run: RunSpec, *, staged: bool) -> float:
    """Return the computation of a sample and its share of the rehearsal, in trained tokens."""
    return run.objective.work_tokens(mean_tokens(run), staged=staged)


def token_flops(model: Transformer) -> float:
    """Return the operations that train one token.

    A parameter takes two in the forward pass, two for its input's gradient, and two for its own
    gradient unless it is frozen.
    """
    return (4 + 2 * model.trained_share) * model.active_parameters
