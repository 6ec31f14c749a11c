"""What commands say about a stored run's result."""

import pytest

from murmura.node.commands.cli.commands.runs import _result

TAUGHT = {"taught": {"right": 9, "asked": 9}}


@pytest.mark.parametrize(
    ("answers", "loss", "text"),
    [
        (TAUGHT | {"held_out": {"right": 1, "asked": 4}}, 2.0, "1 of 4 held-out rows right"),
        (TAUGHT, 2.0, "validation loss 2.000"),
        (TAUGHT, None, "9 of 9 taught rows right"),
        (None, None, "-"),
    ],
)
def test_training_rows_are_the_result_only_if_nothing_is_held_out(answers, loss, text):
    assert _result({"answers": answers, "validation_loss": loss}) == text
