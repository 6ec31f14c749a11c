"""A peer's copy of the run's model: the local model, the outer state and the inner loop."""

from typing import Final

OUTER: Final = "outer"
"""The checkpoint part with the whole outer state. Members fetch its fragments, `outer/0` and so on."""
OWN: Final = "own"
"""The checkpoint part with the local model. It is never sent."""
