"""A new pipeline survives the loss of a host, and is audited, unless its owner says otherwise."""

import pytest

from murmura.node.commands.create.stage_copies import SlowCopiesError
from murmura.protocols.pipeline.settings import pipeline_of
from testkit.catalogue.plans import JOBS, MACHINES, plan

FAQ = JOBS["0.5B, a FAQ of 100 rows"]
MIXTURE = JOBS["30B mixture, 10,000 instructions"]
NEW = JOBS["150M from scratch, 3B tokens"]


def split(job, **options):
    return plan(job, MACHINES["4090"], stages=2, **options)


def is_protected(planned):
    pipeline = pipeline_of(planned.run)
    assert bool(pipeline.copies) == bool(pipeline.audits)
    return bool(pipeline.copies)


def test_slow_copies_of_all_weights_are_kept_and_the_work_at_risk_is_stated():
    planned = split(NEW)
    assert is_protected(planned)
    assert any("so a loss can cost" in note for note in planned.notes)


@pytest.mark.parametrize(
    ("job", "options"), [(FAQ, {"all_weights": True}), (MIXTURE, {"rank": 128})]
)
def test_copies_that_cannot_finish_are_refused_and_each_choice_works(job, options):
    with pytest.raises(
        SlowCopiesError, match=r"--lora.*--members 4.*--upload.*--no-copies"
    ) as caught:
        split(job, **options)
    assert is_protected(split(job, rank=caught.value.rank))
    assert is_protected(split(job, **options, upload=1e9 / 8))
    assert not is_protected(split(job, **options, no_copies=True))
    assert split(job, **options, members=4).machines == 4


def test_no_rank_is_advised_if_even_the_least_adapters_of_experts_are_too_large():
    with pytest.raises(SlowCopiesError) as caught:
        split(MIXTURE, upload=1e6 / 8, passes=0.02)
    assert "--lora" not in str(caught.value)
