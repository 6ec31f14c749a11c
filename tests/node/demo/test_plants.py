"""An injected bug changes one thing in its demo's run, and is refused where it would go unseen."""

from unittest import mock

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run
from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.scenarios.collective.scenario import CollectiveDemo
from murmura.node.commands.demo.scenarios.gossip.scenario import GossipDemo
from murmura.node.commands.demo.scenarios.moe.scenario import MoeDemo


@pytest.mark.parametrize(
    ("demo", "plant", "line"),
    [
        (GossipDemo, "no-correction", "correct = false"),
        (CollectiveDemo, "weak-outer-step", "outer_rate = 0.07"),
        (MoeDemo, "no-backups", "keepers = 0"),
    ],
)
def test_a_bug_is_one_line_of_the_run_file(tmp_path, demo, plant, line):
    def lines(options):
        return set(demo(options, tmp_path, mock.Mock()).run_file.read_text().splitlines())

    assert lines(Options(plant=plant)) - lines(Options()) == {line}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--plant no-correction", "requires --mode gossip"),
        ("--mode moe --plant double-count", "requires --mode pipeline"),
        ("--mode collective --plant weak-outer-step --steps 20", "turns off the bounds"),
    ],
)
def test_a_bug_that_the_demo_could_not_detect_is_refused(capsys, words, message):
    assert run(["demo", *words.split()]) == exit_codes.USAGE
    assert message in capsys.readouterr().err
