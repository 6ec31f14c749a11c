"""Carries the model before tuning through a pipeline, as the reference of rehearsal and DPO.

Each stage computes a sequence with its tuned and its initial weights, and passes both results on.
Nothing is stored, so any replica can repeat any call.

The loss compares two similar predictions, which would amplify rounding. So that honest replicas
agree, neither uses bfloat16: a GPU rounds only its large products, to float16. The reference's
activations travel as an offset from the tuned ones, which makes a codec's error common to both.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from murmura.swarm.inputs.huggingface.untuned import Untuned, in_float32


class CarriedReference:
    """The first stage takes tokens, and ignores the offset. Raises DataError.

    Args:
      module: a stage, already on its device.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._untuned = Untuned(module)

    def forward(
        self,
        x: Tensor,
        offset: Tensor,
        compute: Callable[[nn.Module, Tensor], Tensor] = nn.Module.__call__,
    ) -> tuple[Tensor, Tensor]:
        """Return the next stage's activations and offset."""
        with in_float32(self._module):
            with self._untuned.model() as reference:
                before = compute(reference, _reference_input(x, offset))
            after = compute(self._module, x)
        return after, before - after.detach()

    def compare(
        self,
        x: Tensor,
        offset: Tensor,
        *,
        predict: Callable[[nn.Module, Tensor], Tensor],
        loss: Callable[[Tensor], Tensor],
    ) -> Tensor:
        """At the last stage, return the tuned model's `loss` given the reference's prediction."""
        with in_float32(self._module):
            with self._untuned.model() as reference:
                prediction = predict(reference, _reference_input(x, offset))
            return loss(prediction)


def _reference_input(x: Tensor, offset: Tensor) -> Tensor:
    return x + offset if x.is_floating_point() else x
