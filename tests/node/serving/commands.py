"""Runs the commands that use a model."""

import pytest
import torch
from click.testing import CliRunner

from murmura.node.commands.cli.entry import murmura


@pytest.fixture
def cli(tmp_path):
    def invoke(*arguments, typed="Hi\n"):
        own = (
            "--state-dir",
            tmp_path / "state",
            "--runtime-dir",
            tmp_path,
            "--threads",
            torch.get_num_threads(),
        )
        return CliRunner().invoke(murmura, list(map(str, (*arguments, *own))), input=typed)

    return invoke
