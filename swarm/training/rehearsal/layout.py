"""The layout of rows in a pipeline that rehearses. Does not import torch.

With R = `training.rehearsal.context`, each row of a microbatch that rehearses has four parts:

  the example | a conversation (R) | the base model's activations for it (R) | one unused position

Examples are padded to the parity of `model.context`. The last position thus lets every stage tell
the two kinds of microbatch apart by their length, which is all that activations show.
"""

from __future__ import annotations

from murmura.protocols.run import RunSpec


class Layout:
    def __init__(self, run: RunSpec) -> None:
        assert run.training.rehearsal is not None
        self.spec = run.training.rehearsal
        self._context = run.example_tokens_max

    def padded(self, length: int) -> int:
        """Return the positions that an example of this length takes."""
        return length + (self._context - length) % 2

    def parts(self, length: int) -> list[int] | None:
        """Return the sizes of a row's four parts, or None if it is not such a row."""
        example = length - self.spec.staged_tokens
        if 0 < example == self.padded(example) <= self._context:
            return [example, self.spec.context, self.spec.context, 1]
        return None
