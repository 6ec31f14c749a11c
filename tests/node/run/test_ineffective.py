"""A setting that has no effect is named, and the run stays valid."""

import tomllib

import pytest

from murmura.node.stored.run_file.reading import run_from_plain, warnings_about
from murmura.protocols.run import run_from_canonical_bytes_untrusted

TEXT = {"kind": "text", "pattern": "text.txt", "sha256": "0" * 64}
DATA = {"collective": {"kind": "own"}, "gossip": {"kind": "digits"}, "moe": TEXT, "pipeline": TEXT}
LION, ONE_BYTE = 'collective.method = "lion"', 'collective.method = "one_byte"'


def run_with(mode, *lines):
    data = {"name": "test", "mode": mode, mode: {}} | tomllib.loads("\n".join(lines))
    data["data"] = DATA[mode] | data.get("data", {})
    data["model"] = {"kind": "mlp" if mode == "gossip" else "byte-transformer"}
    return run_from_plain(data, source="the test")


@pytest.mark.parametrize(
    ("mode", "setting", "unused_with", "used_with"),
    [
        ("collective", "data.fedprox = 0.1", ONE_BYTE, LION),
        ("collective", "optimizer.weight_decay = 0.3", ONE_BYTE, LION),
        ("collective", "optimizer.clip_norm = 2.0", ONE_BYTE, LION),
        ("collective", 'collective.aggregate = "clip"', LION, ""),
        ("collective", 'collective.aggregate = "clip"', ONE_BYTE, ""),
        ("collective", 'collective.codec = "int8"', LION, ""),
        ("collective", "collective.resume_exchanges = true", ONE_BYTE, LION),
        ("collective", "collective.outer_rate = 1.0", LION, ""),
        ("collective", "collective.mixing = 0.5", "", "collective.overlap_steps_max = 2"),
        ("collective", 'collective.order = "sequential"', "", "collective.fragments = 2"),
        ("collective", "optimizer.decay_share = 0.2", "", 'optimizer.schedule = "wsd"'),
        ("collective", "security.validators = 2", "", None),
        ("gossip", "gossip.degree = 3", 'gossip.neighbours = "ring"', ""),
        ("gossip", 'gossip.target = "mean"', "gossip.correct = false", ""),
        ("gossip", "data.alpha = 0.1", "", 'data.partition = "dirichlet"'),
        ("moe", "moe.compete_share = 0.5", "", 'moe.router = "compete"'),
        ("moe", 'moe.scores = "cosine"', 'moe.router = "x-moe"', ""),
        ("moe", "moe.replicas_average_s = 9.0", "moe.popular = 1.0", ""),
        ("pipeline", 'pipeline.activations = "int8"', "pipeline.stages = 1", ""),
    ],
)
def test_it_is_named_only_where_it_is_unused(mode, setting, unused_with, used_with):
    run = run_with(mode, setting, unused_with)
    (warning,) = warnings_about(run)
    assert warning.startswith(f"{setting.split()[0]} has no effect with")
    assert run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id) == run
    assert used_with is None or warnings_about(run_with(mode, setting, used_with)) == []


def test_one_byte_uses_the_schedule():
    assert (
        warnings_about(run_with("collective", ONE_BYTE, "optimizer = {lr = 0.1, warmup_steps = 0}"))
        == []
    )
