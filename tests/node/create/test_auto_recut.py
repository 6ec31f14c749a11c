"""A pipeline recuts itself only if its owner has left the number of stages open."""

import tomllib

import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from tests.node.create.recorded import fixed_machine, write_inputs


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "recuts"), [(0, True), (3, False)])
def test_only_stages_that_train_has_chosen_may_change(stages, recuts, tmp_path):
    choices = Choices(
        model="large",
        rank=16,
        base_bits=16,
        memory=(2 * 10**9,),  # too little for streaming
        stages=stages,
        may_add_stages=True,
        no_owner=False,
    )
    with fixed_machine(write_inputs(tmp_path)):
        table = tomllib.loads(create_run_file("faq.jsonl", choices, lambda note: None))["pipeline"]
    assert (table["spares"], table.get("auto_recut", False)) == (True, recuts)
