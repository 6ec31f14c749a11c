"""The outer methods under test, and the losses that they must reach."""

from dataclasses import replace

from murmura.protocols.run import AdamWSpec
from testkit.attacks.defended import EARLIER
from testkit.swarm.example_methods import load_example

Median = load_example("median_method")["Median"]
load_example("lgreco_method")
load_example("sparseloco_method")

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
