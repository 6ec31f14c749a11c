"""The same `murmura new` command on the same machine keeps giving the same run."""

import pytest

from murmura.node.commands.cli.commands.new import command
from tests.node.create.recorded import fixed_machine, recorded_ids, run_id_of, write_inputs

RUN_IDS = recorded_ids()


def case(arguments):
    loads_transformers = "--model" in arguments or "--size" in arguments
    return pytest.param(arguments, marks=[pytest.mark.slow] if loads_transformers else [])


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    return write_inputs(tmp_path_factory.mktemp("new"))


@pytest.mark.parametrize("arguments", [case(arguments) for arguments in RUN_IDS])
def test_a_command_line_gives_its_recorded_run(inputs, arguments):
    with fixed_machine(inputs):
        assert run_id_of(arguments) == RUN_IDS[arguments]


def test_every_option_has_a_recorded_case():
    flags = {flag for option in command.params for flag in (option.opts[0], *option.secondary_opts)}
    assert flags - {"text"} - set(" ".join(RUN_IDS).split()) == set()
