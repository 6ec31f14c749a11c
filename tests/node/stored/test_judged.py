"""What the stored models of a pipeline say about an accusation."""

import pytest

from murmura.node.stored.checkpoints.judged import dispute_warnings
from murmura.protocols.pipeline.audits.disputes import AuditState, Statement
from murmura.protocols.pipeline.audits.messages import Finding, Subject
from murmura.swarm.pipeline.recovery.audits_file import write_state
from murmura.swarm.pipeline.recovery.journal import JOURNAL, Journal
from testkit.protocols.pipeline.copies import LEADER, ME, RECORD
from testkit.swarm.pipeline.small_swarm import small_run

RUN = small_run()


@pytest.mark.parametrize(
    ("outcomes", "step", "warns"),
    [
        (["failed"], 5, True),
        (["failed"], 4, False),
        (["failed", "dismissed"], 5, False),
        ([], 5, False),
    ],
)
def test_an_open_accusation_concerns_the_steps_since_the_audit(tmp_path, outcomes, step, warns):
    findings = (Finding(Subject(0, 6, 1, ME), outcome, audited_step=4) for outcome in outcomes)
    write_state(tmp_path, RUN, AuditState(statements=tuple(Statement(LEADER, f) for f in findings)))
    Journal(tmp_path / JOURNAL).append(RECORD)
    warnings = dispute_warnings(RUN, tmp_path, step)
    assert len(warnings) == warns
    assert all("accused of wrong results after step 4" in warning for warning in warnings)
