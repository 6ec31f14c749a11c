"""The outer methods under test, and the losses that they must reach."""

from dataclasses import replace

from murmura.protocols.run import AdamWSpec
from testkit.attacks.defended import EARLIER

LEARNED = 0.8
"""The loss starts at 2.3."""
FIRST_ORDER = ["diloco", "sparseloco", "lion", "median", "lgreco"]

ONE_BYTE = replace(
    EARLIER,
    training=replace(EARLIER.training, batch=64),
    optimizer=AdamWSpec(lr=0.06, lr_min=0.03, warmup_steps=0),
    table=replace(EARLIER.table, method="one_byte"),
)
SLOWLY_LEARNED = 1.7
"""The loss starts at 2.5."""
