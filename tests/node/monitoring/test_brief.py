"""The invitation and the closing lines of `murmura train` and `murmura join`."""

from pathlib import Path
from unittest import mock

import pytest

from murmura.node.daemon.monitoring.brief import Brief, possible_joiners
from murmura.node.stored.status_view.figures import ProgressFigures
from murmura.protocols.ids import RunID
from murmura.protocols.learning.answers import Answers, GeneralScore, Score
from murmura.protocols.learning.evidence import LossChange
from murmura.protocols.learning.validation import ValidationHistory
from murmura.protocols.network.invite import Invite
from murmura.protocols.run.overfitting import Overfitting
from testkit.fakes.signer import SeededSigner


def closing(*, lost=0, rows=20, invites=True, rehearsal=False, facts=None, skill=None):
    run = mock.Mock(teaches_facts=bool(facts), teaches_preferences=False)
    run.training.passes = 20
    run.name, run.objective.has_reference, run.optimizer.lr = "first", rehearsal, 3e-3
    general = GeneralScore(20, 15, 15 - lost, lost)
    answers = Answers(
        9, facts or Score(2, 2, 99), skill or Score(20, 18, rows, right_before=1), general
    )
    brief = Brief(screen=None, greets=True, invites=invites, export=Path.cwd() / "tuned")
    figures = mock.Mock(ProgressFigures, validation_loss=None, loss=None)
    return list(brief.result_lines(figures, Overfitting(run, ValidationHistory(), answers)))


def test_a_skill_is_judged_by_its_held_out_rows_and_noise_gets_no_advice():
    assert closing(lost=1)[-1] == (
        "Score: 18 of 20 held-out rows right, 1 right before tuning;"
        " general knowledge: 15 of 20 before tuning, 14 after (within the noise)"
    )
    assert closing(rows=21)[-1] == "`murmura eval tuned --limit 0` asks all rows."


def test_advice_suits_the_command_that_was_typed():
    assert "`--rehearse`" in closing(lost=9)[-1]
    assert "`--learning-rate 0.001`" in closing(lost=9, rehearsal=True)[-1]
    assert closing(lost=9, invites=False)[-1] == "Tuning has cost general knowledge."


@pytest.mark.parametrize(
    ("scores", "advice"),
    [
        ({"facts": Score(12, 0, 12)}, "`--learning-rate 0.01`, or with `--epochs 40`."),
        ({"facts": Score(12, 0, 12, loss=LossChange(2, 9, 1))}, "`--learning-rate 0.0008`."),
        ({"facts": Score(12, 0, 12), "invites": False}, "from the examples."),
        ({"facts": Score(12, 6, 12)}, ""),
        ({"skill": Score(20, 4, 20, right_before=4)}, "`--epochs 40`."),
        ({"skill": Score(20, 6, 20, right_before=1)}, ""),
        ({"skill": Score(20, 0, 20, loss=LossChange(2, 2, 1), kind="free-form")}, "`--epochs 40`."),
        ({"skill": Score(20, 0, 20, loss=LossChange(3, 1, 1), kind="free-form")}, ""),
    ],
)
def test_a_run_that_has_not_learned_says_what_to_try(scores, advice):
    last = closing(**scores)[-1]
    assert last.startswith("The model has learned little") == bool(advice)
    assert last.endswith(advice)


@pytest.mark.parametrize(
    ("hosts", "joiners"),
    [
        (["ip4/127.0.0.1", "ip6/::1"], "nodes on this machine"),
        (["ip4/127.0.0.1", "ip4/192.168.1.7"], "machines in your network"),
        (["dns4/node.example.org"], "machines"),
    ],
)
def test_only_those_that_can_dial_a_node_are_invited(hosts, joiners):
    addresses = tuple(f"/{host}/tcp/4001/p2p/{SeededSigner(1).peer_id}" for host in hosts)
    invite = Invite(run=RunID(bytes(32)), addresses=addresses)
    assert possible_joiners(invite, has_tried_internet=False).split(" (")[0] == joiners
