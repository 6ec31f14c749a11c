import hashlib
import json
from dataclasses import replace
from pathlib import Path

import pytest

from murmura.node.modes import info_of
from murmura.protocols.run.training import RehearsalSpec
from murmura.swarm.inputs.data.corpus.samplers import count_targets
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.pipeline.planning.timing import load
from murmura.swarm.pipeline.transfer.shapes import has_length
from murmura.swarm.training.rehearsal.layout import Layout
from murmura.swarm.training.rehearsal.rows import conversations, rehearsed_rows, turn_at
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from tests.swarm.training.rehearsal.runs import rehearsing


def test_the_conversations_of_stored_runs_never_change():
    assert (
        hashlib.sha256(json.dumps(conversations()).encode()).hexdigest()[:16] == "6b4378e863f16b20"
    )


@pytest.mark.parametrize("share", [0.01, 0.3, 0.5, 1.0])
def test_turns_are_spread_evenly_and_none_is_skipped(share):
    turns = [turn_at(position, share) for position in range(200)]
    assert [turn for turn in turns if turn is not None] == list(range(round(200 * share)))


@pytest.mark.parametrize("has_chat", [True, False])
def test_every_row_keeps_targets_in_a_context_shorter_than_its_prompt(run_with, has_chat):
    run = rehearsing(run_with(rank=2), RehearsalSpec(context=8))
    rows = rehearsed_rows(run if has_chat else replace(run, data=replace(run.data, chat=None)))
    assert len(rows) == len(conversations())
    assert all(len(row) <= 8 and count_targets(row) for row in rows)


@pytest.mark.parametrize("context", [10, 40, 41])
@pytest.mark.parametrize(("varied", "added"), [(0.0, 0), (0.5, 8)])
def test_a_stage_tells_every_row_by_its_length_and_refuses_others(run_with, context, varied, added):
    run = rehearsing(run_with(rank=2, stages=3), RehearsalSpec(context=8, varied=varied))
    run = replace(run, model=replace(run.model, context=context))
    layout = Layout(run)
    context += added
    plain = {layout.padded(length) for length in range(1, context + 1)}
    for length in plain:
        assert layout.parts(length) is None
        assert layout.parts(length + 17) == [length, 8, 8, 1]
    accepted = {length for length in range(100) if has_length(run, length)}
    assert accepted == {*range(context + 1), *(length + 17 for length in plain)}


def test_the_forecasts_of_a_pipeline_include_the_base_model(run_with):
    run = run_with(rank=0, stages=3)
    plain = rehearsing(run, None)
    info = info_of("pipeline")
    for ours, other in zip(info.forecast(run), info.forecast(plain), strict=True):
        assert ours.device_bytes == other.device_bytes + 2 * ours.parameters
        assert ours.activation_bytes_min > other.activation_bytes_min
    assert load(run, 3).sent_bytes > 1.3 * load(plain, 3).sent_bytes


def test_half_of_the_rows_have_the_system_message_of_shared_data(run_with, tmp_path):
    base = Path(run_with(rank=2).model.folder)
    assert not run_with(rank=2).training.rehearsal.system
    data = write_rows(tmp_path / "faq.jsonl", [row | {"system": "Ahoy!"} for row in faq(8)])
    run = new(data, base, rank=2)
    run = rehearsing(run, replace(run.training.rehearsal, context=256))
    decode = load_tokenizer(base).decode
    texts = [decode([max(token, ~token) for token in row]) for row in rehearsed_rows(run)]
    assert sum("Ahoy!" in text for text in texts) / len(texts) == pytest.approx(0.5, abs=0.05)
    assert b"Ahoy!" not in new(data, base, rank=2, own_data=True).canonical_bytes()
