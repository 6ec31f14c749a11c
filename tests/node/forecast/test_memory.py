"""What a run will take, said before torch fails; and what a fetched run may read."""

from __future__ import annotations

import dataclasses
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.memory import check_fits, forecast_lines, forecasts
from murmura.node.stored.run_file.reading import options_of, refused_pattern, run_from_plain
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.models.classifier_sizes import SampleShape
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.whole_model.forecast import AUDIT_VECTORS


def run_of(pattern: str = "{stdlib}/**/*.py", *, stages: int = 2, **model: Any) -> RunSpec:
    plain = {
        "name": "large",
        "data": {"pattern": pattern, "sha256": "0" * 64},
        "model": {"kind": "byte-transformer", **model},
        "pipeline": {"stages": stages},
    }
    return run_from_plain(plain, source="test")


@pytest.mark.parametrize("stages", [1, 2, 3])
def test_a_forecast_counts_the_parameters_that_torch_makes(stages: int) -> None:
    run = run_of(stages=stages, layers=3, width=32, heads=4)
    for part in forecasts(run):
        assert part.stage is not None
        hosted = HostedStage(run, part.stage)
        assert part.parameters == hosted.layout.elements
        held = sum(t.numel() for t in hosted._vectors().values())
        assert part.memory_bytes >= 4 * (held + 2 * hosted.layout.elements)
    assert len(forecasts(run)) == pipeline_of(run).stages


def test_a_run_that_no_machine_can_hold_is_refused_in_its_own_words() -> None:
    run = run_of(layers=1024, width=65536, heads=64, stages=2)
    with pytest.raises(ConfigError) as caught:
        check_fits(run, NodeConfig())
    assert "stage 0 of run large has 26,388," in str(caught.value)
    assert "TB with optimizer and gradient" in str(caught.value)
    assert caught.value.exit_code == 78
    assert "26,388," in forecast_lines(run, NodeConfig())[0]
    check_fits(run, NodeConfig(host=False))  # who only trains holds no stage


def test_a_bound_on_memory_is_what_it_has_to_fit_into() -> None:
    run = run_of(layers=4, width=2048, heads=8, stages=1)
    check_fits(run, NodeConfig(memory_max_mb=1 << 23), spare_bytes=1 << 40)
    with pytest.raises(ConfigError, match="256 MB"):
        check_fits(run, NodeConfig(memory_max_mb=256))


def test_a_small_model_is_refused_under_a_limit_that_the_program_exceeds() -> None:
    run = run_of(stages=1)
    with pytest.raises(ConfigError, match=r"needs at least 5\d\d MB") as caught:
        check_fits(run, NodeConfig(memory_max_mb=300, device="cpu"))
    check_fits(run, NodeConfig(memory_max_mb=int(caught.value.hint.split()[-1][:-1]), device="cpu"))
    check_fits(run, NodeConfig(memory_max_mb=300, host=False, train=False))


def test_a_fetched_run_reads_only_where_it_is_allowed_to(tmp_path: Path) -> None:
    fetched, own = NodeConfig(join="x"), NodeConfig(run="run.toml")
    secret = run_of("/etc/passwd")
    refusal = refused_pattern(secret, options_of(fetched))
    assert refusal is not None
    assert "--data PATH" in refusal
    assert "--data-folders" in refusal
    assert refused_pattern(run_of("/"), options_of(fetched)) is not None
    assert refused_pattern(run_of(), options_of(fetched)) is None  # the standard library
    assert refused_pattern(secret, options_of(own)) is None
    allowed = dataclasses.replace(fetched, data_folders=(str(tmp_path),))
    assert refused_pattern(run_of(f"{tmp_path}/*.txt"), options_of(allowed)) is None
    chosen = dataclasses.replace(fetched, data=str(tmp_path))
    assert refused_pattern(secret, options_of(chosen)) is None
    assert refused_pattern(secret, options_of(dataclasses.replace(fetched, train=False))) is None


def test_a_verified_run_counts_its_second_learner_and_audit_copies() -> None:
    plain = {
        "name": "audited",
        "mode": "collective",
        "data": {"pattern": "{stdlib}/**/*.py", "sha256": "0" * 64},
        "model": {"kind": "byte-transformer"},
        "collective": {"aggregate": "clip", "local_steps": 4},
    }
    (unverified,) = forecasts(run_from_plain(plain, source="test"))
    (verified,) = forecasts(run_from_plain(plain | {"security": {"verify": True}}, source="test"))
    extra = verified.memory_bytes - unverified.memory_bytes
    assert extra == unverified.device_bytes + AUDIT_VECTORS * 4 * verified.parameters
    assert verified.activation_bytes_min == unverified.activation_bytes_max


TEXT = {"pattern": "{stdlib}/*.py", "sha256": "0" * 64}
DIGITS = {"kind": "digits"}
BYTES = {"kind": "byte-transformer", "width": 8, "heads": 1, "context": 8192}
PRETRAINED = {
    "kind": "huggingface", "sha256": "0" * 64, "parameters": 9000, "layers": 3, "width": 8,
    "vocabulary": 300, "context": 8192,
}  # fmt: skip


@pytest.mark.parametrize(
    ("mode", "model", "data"),
    [
        *product(("collective", "gossip", "pipeline"), (BYTES, PRETRAINED), [TEXT]),
        ("moe", BYTES, TEXT),
        ("collective", {"kind": "somebodys", "context": 8192}, TEXT),
        ("gossip", {"kind": "mlp", "width": 2048}, DIGITS),
        ("collective", {"kind": "convnet", "channels": [256]}, DIGITS),
    ],
)
def test_a_huge_batch_is_refused(mode: str, model: Any, data: Any) -> None:
    def check(batch: int) -> None:
        plain = {"name": "x", "mode": mode, "model": model, "data": data}
        plain |= {"training": {"batch": batch}}
        plain |= {"pipeline": {"microbatches": batch}} if mode == "pipeline" else {}
        check_fits(run_from_plain(plain, source="test"), NodeConfig(), spare_bytes=2 << 30)

    check(4)
    with pytest.raises(ConfigError, match=r"available: 2\.0 GB"):
        check(65536)


@pytest.mark.parametrize("model", [{"kind": "mlp"}, {"kind": "convnet", "norm": True}])
def test_a_classifier_is_counted_as_torch_builds_it(model: Any) -> None:
    plain = {"name": "x", "mode": "gossip", "model": model, "data": DIGITS}
    run = run_from_plain(plain, source="test")
    built = model_kind(run.model).build_classifier(SampleShape(1, 8, 8, 10), 0)
    assert forecasts(run)[0].parameters == sum(p.numel() for p in built.parameters())
