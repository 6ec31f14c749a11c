import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast import comparison, measuring
from murmura.node.stored.run_file.reading import check_node_options
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.timing import best_method, round_bytes
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.measuring import Measured
from murmura.swarm.runtime.planning.estimates import MemberSpeed
from murmura.swarm.whole_model.forecast import trained_numbers
from testkit.attacks.small_run import small_run, write_text
from testkit.virtual.runs import new_file, parsed


@pytest.mark.parametrize(("mbit", "method"), [(1000, "diloco"), (0.2, "lion"), (0.001, "lion")])
def test_only_a_slow_link_changes_the_method(tmp_path, monkeypatch, mbit, method):
    monkeypatch.setattr("murmura.node.commands.create.run_file.cores_available", lambda: 4)
    text = new_file(write_text(tmp_path / "t.txt"), {}, tokens=50_000_000, upload=mbit * 1e6 / 8)
    assert parsed(text).table.method == method
    assert ("codec =" in text) == ("aggregate =" in text) == (method == "diloco")


@pytest.mark.parametrize(
    ("tokens", "mbit", "cause"),
    [(10_000, 1000, "so short a run"), (50_000_000, 0.001, "so slow a link")],
)
def test_the_warning_names_why_sharing_does_not_pay(tmp_path, monkeypatch, tokens, mbit, cause):
    monkeypatch.setattr("murmura.node.commands.create.run_file.cores_available", lambda: 4)
    lines, choices = [], Choices(name="t", tokens=tokens, upload=mbit * 1e6 / 8)
    create_run_file(str(write_text(tmp_path / "t.txt")), choices, lines.append)
    assert any(cause in line for line in lines)


def test_plan_suggests_the_method_that_new_chooses(tmp_path, monkeypatch):
    run = parsed(new_file(write_text(tmp_path / "t.txt"), {}, tokens=50_000_000))
    monkeypatch.setattr(measuring, "measure_mode", lambda *_: [Measured("model", 20.0, "")])
    monkeypatch.setattr(comparison, "in_other_modes", lambda run, nodes: [run])
    monkeypatch.setattr(measuring, "cap_library_threads", lambda _: None)
    config, suggested = NodeConfig(threads=1), []
    for upload in (1e4 * 1.3**power for power in range(30)):
        planned = comparison.plans(run, config, nodes=4, upload_bytes_s=upload, seconds=0)
        best = best_method(run, 4, MemberSpeed(1 / 20, 0.0, upload))
        if best.forecast.active_nodes > 1:
            assert (planned.better_method or "diloco") == best.name
            suggested.append(planned.better_method)
    assert set(suggested) == {"lion", None}


def test_a_method_that_is_not_installed_is_refused_before_the_node_trains(tmp_path):
    with pytest.raises(ConfigError, match=r"'loin' is not installed here.*lion.*help methods"):
        check_node_options(small_run(tmp_path, method="loin"), NodeOptions())


def test_a_bandwidth_that_would_have_no_effect_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="upload bandwidth"):
        new_file(tmp_path, {}, own_data=True, upload=1e5)


@pytest.mark.parametrize("nodes", [2, 8, 64])
def test_forecasts_have_the_codecs_sizes(tmp_path, nodes):
    run, codec = small_run(tmp_path, method="lion"), method_named("lion").codec
    specs = *codec.specs(1 << 20), *codec.of_means(nodes).specs(1 << 20)
    expected = sum(spec.byte_count for spec in specs) / (1 << 20) * (nodes - 1) / nodes
    assert round_bytes(run, nodes) / trained_numbers(run) == pytest.approx(expected, rel=0.01)
