"""Run files: read, and when they are wrong, say where and how to put it right."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Final

import pytest

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import load
from murmura.node.stored.run.membership import resolve
from murmura.node.stored.run_file.reading import (
    FILE_BYTES_MAX,
    check_data,
    check_node_options,
    data_place,
    known_here,
    options_of,
    read_run_file,
    warnings_about,
)
from murmura.protocols.network.invite import Invite
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import AdamWSpec, SgdSpec, run_from_canonical_bytes_untrusted
from murmura.swarm.mode_info import NodeOptions
from testkit.fakes.signer import SeededSigner

GOOD = f"""
name = "try"
seed = 7
[data]
pattern = "{{stdlib}}/**/*.py"
sha256 = "{"0" * 64}"
[model]
layers = 4
[pipeline]
stages = 2
"""


def run_file(folder: Path, text: str) -> Path:
    path = folder / "run.toml"
    path.write_text(text)
    return path


def test_a_run_file_becomes_a_run(tmp_path: Path) -> None:
    spec = read_run_file(run_file(tmp_path, GOOD))
    assert (spec.name, spec.seed, pipeline_of(spec).model.layers, pipeline_of(spec).stages) == (
        "try",
        7,
        4,
        2,
    )


def test_comments_and_order_do_not_change_the_run_id(tmp_path: Path) -> None:
    first = read_run_file(run_file(tmp_path, GOOD)).run_id
    swapped = GOOD.replace("layers = 4", "layers = 4 # deep").replace("seed = 7\n", "")
    assert read_run_file(run_file(tmp_path, "seed = 7\n" + swapped)).run_id == first


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("layers = 4", "layrs = 4", "model.layrs: unknown key\n  did you mean layers?"),
        ("[pipeline]", "[pipelin]", "pipelin: unknown key\n  did you mean pipeline?"),
        ("seed = 7", "xyzzy = 7", "xyzzy: unknown key\n  known here: name, "),
        ("seed = 7", "seed = -7", "seed: must be at least 0, not -7"),
        ("layers = 4", "layers = '4'", "model.layers: must be a whole number, not text"),
        ("stages = 2", "stages = 9", "must be at most model.layers (4)"),
        ('name = "try"', "", "name: is required but missing"),
        ("[data]", "[data", "is not valid TOML"),
        ("stages = 2", "stages = 2\nsteps = 5", "pipeline.steps: is now training.steps"),
        ("stages = 2", "stages = 2\nsequences = 5", "pipeline.sequences: is now training.batch"),
        ("[model]", "[model]\nkind = 'mlp'", "model.kind: a pipeline cannot split 'mlp'"),
        ("seed = 7", "mode = 'sideways'", "mode: must be one of pipeline"),
    ],
)
def test_each_mistake_names_file_key_and_cure(
    tmp_path: Path, old: str, new: str, says: str
) -> None:
    path = run_file(tmp_path, GOOD.replace(old, new))
    with pytest.raises(ConfigError) as caught:
        read_run_file(path)
    assert str(path) in str(caught.value)
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        (
            'name = "try"\nseed = 7\n[data]',
            'seed = 7\n[data]\nname = "try"',
            "run.toml, line 4: name: follows [data], so it belongs to that table\n  move this line up",
        ),
        ("[model]", "[model]\nseed = 3", "line 8: seed: follows [model]"),
        ("seed = 7", "layers = 4", "line 3: layers: unknown key\n  layers belongs below [model]"),
        ("[model]", "[model]\nsteps = 4", "model.steps: unknown key\n  steps belongs below [training]"),
        ("layers = 4", 'layers = "4"', "line 8: model.layers: must be a whole number, not text\n  write layers = 4"),
        ("seed = 7", "[optimizer]\nlr = '0,01'", "must be a number, not text\n  write lr = 0.01"),
        ("seed = 7", "[optimizer]\nlr = 0,01", "line 4: numbers use a decimal point"),
        ('name = "try"', "name = 7", '\n  write name = "7"'),
        ("layers = 4", "layers = 4.5", "model.layers: must be a whole number"),
    ],
)  # fmt: skip
def test_the_commonest_mistakes_are_said_with_the_line_and_what_to_write(
    tmp_path: Path, old: str, new: str, says: str
) -> None:
    assert old in GOOD
    with pytest.raises(ConfigError) as caught:
        read_run_file(run_file(tmp_path, GOOD.replace(old, new)))
    assert says in str(caught.value)


def test_values_that_can_mean_one_thing_only_are_taken_as_that(tmp_path: Path) -> None:
    plain = read_run_file(run_file(tmp_path, 'mode = "pipeline"\n' + GOOD))
    text = 'mode = "Pipeline"\n' + GOOD.replace("seed = 7", "seed = 7.0").replace("= 4", "= 0.4e1")
    assert read_run_file(run_file(tmp_path, text)).run_id == plain.run_id


@pytest.mark.parametrize("kind", ["", 'kind = "text"\n', 'kind = "documents"\n'])
def test_a_missing_hash_is_worked_out_and_can_be_pasted(tmp_path: Path, kind: str) -> None:
    (tmp_path / "letters").mkdir()
    (tmp_path / "letters" / "a.txt").write_bytes(b"Dear Anna\r\n" * 100)
    text = f'name = "a"\n[data]\n{kind}pattern = "letters"\n'
    with pytest.raises(ConfigError) as caught:
        read_run_file(run_file(tmp_path, text))
    assert "line 2: data.sha256: is required but missing" in caught.value.reason
    _, *lines = caught.value.hint.split("\n")
    path = run_file(tmp_path, text + "\n".join(lines) + "\n[model]\ncontext = 16\n")
    flags = {"run": str(path), "state_dir": str(tmp_path / "state")}
    place = options_of(load(flags, environ={}).config).data
    assert place == str(tmp_path / "letters")
    assert check_data(read_run_file(path), place)


def test_a_place_is_relative_to_the_run_file_unless_it_is_where_we_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "here").mkdir()
    (tmp_path / "a.txt").write_text("text")
    path = run_file(tmp_path, GOOD.replace("{stdlib}/**/*.py", "*.txt"))
    monkeypatch.chdir(tmp_path / "here")

    def place(**flags: str) -> str:
        return data_place(load({"run": str(path), **flags}, environ={"HOME": "/nowhere"}).config)

    assert place() == str(tmp_path / "*.txt")
    assert place(data="/elsewhere") == "/elsewhere"
    (tmp_path / "here" / "b.txt").write_text("text")
    assert place() == ""  # as it always was
    run_file(tmp_path, GOOD)
    assert place() == ""


def test_a_wrong_value_points_to_the_page_about_run_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        read_run_file(run_file(tmp_path, GOOD.replace("seed = 7", "seed = -7")))
    assert "murmura help run-file" in caught.value.hint


def test_a_stage_must_be_one_of_the_run(tmp_path: Path) -> None:
    spec = read_run_file(run_file(tmp_path, GOOD))
    for wanted in (None, 0, 1):
        check_node_options(spec, NodeOptions(stage=wanted))
    with pytest.raises(ConfigError, match="stage must be 0 to 1, not 2"):
        check_node_options(spec, NodeOptions(stage=2))


def test_a_file_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read the run file .*: No such file"):
        read_run_file(tmp_path / "run.toml")


def test_a_file_that_cannot_be_a_run_is_not_read_into_the_parser(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="at most"):
        read_run_file(run_file(tmp_path, "#" * (FILE_BYTES_MAX + 1)))


GONE_ON: Final = (
    GOOD
    + """
[optimizer]
lr = 1e-4
"""
)
"""Earlier versions took 3e-4 as its `lr_min`: a rate that rises."""


def test_a_small_rate_falls_when_lr_min_is_left_away(tmp_path: Path) -> None:
    rates = read_run_file(run_file(tmp_path, GONE_ON)).optimizer
    assert rates.lr_min == pytest.approx(1e-5)


@pytest.mark.parametrize(
    ("kind", "rate", "lowest"),
    [
        ("adamw", 1e-3, 3e-4), ("adamw", 3e-4, 3e-4), ("adamw", 2e-4, 2e-5),
        ("sgd", 0.1, 0.01), ("sgd", 0.01, 0.01), ("sgd", 0.002, 0.002),
    ],
)  # fmt: skip
def test_lr_min_is_what_it_was_unless_that_is_above_lr(
    kind: str, rate: float, lowest: float
) -> None:
    spec = AdamWSpec(lr=rate) if kind == "adamw" else SgdSpec(kind="sgd", lr=rate)
    assert spec.lr_min == pytest.approx(lowest, rel=1e-12)


def test_a_folder_that_holds_the_run_as_it_was_read_before_goes_on_with_it(tmp_path: Path) -> None:
    path = run_file(tmp_path, GONE_ON)
    now = read_run_file(path)
    before = dataclasses.replace(now, optimizer=dataclasses.replace(now.optimizer, lr_min=3e-4))
    assert before.run_id != now.run_id
    flags = {"state_dir": str(tmp_path / "state"), "run": str(path)}
    effective = load(flags, environ={"HOME": str(tmp_path)})
    effective.paths.prepare()
    assert resolve(effective.config, effective.paths).run_id == now.run_id

    flags["state_dir"] = str(tmp_path / "older")
    effective = load(flags, environ={"HOME": str(tmp_path)})
    effective.paths.prepare()
    folder = effective.paths.run_dir(before.run_id)
    folder.mkdir(parents=True)
    (folder / "run.msgpack").write_bytes(before.canonical_bytes())
    for _ in range(2):
        found = resolve(effective.config, effective.paths)
        assert found.spec == before
    assert not effective.paths.run_dir(now.run_id).exists()


def test_who_is_invited_to_the_run_as_it_was_read_before_takes_part_in_it(tmp_path: Path) -> None:
    path = run_file(tmp_path, GONE_ON)
    now = read_run_file(path)
    before = dataclasses.replace(now, optimizer=dataclasses.replace(now.optimizer, lr_min=3e-4))
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{SeededSigner(1).peer_id}"
    for run in (now, before):
        invite = Invite(run=run.run_id, addresses=(address,), run_key=b"").to_text()
        config = load({"join": invite, "run": str(path)}, environ={"HOME": str(tmp_path)})
        assert read_run_file(path, known=known_here(config.config, config.paths)) == run


def test_a_rate_that_is_to_rise_is_refused_unless_the_run_is_there(tmp_path: Path) -> None:
    path = run_file(tmp_path, GONE_ON + "lr_min = 3e-4\n")
    with pytest.raises(ConfigError, match=r"optimizer\.lr_min: must not be above optimizer\.lr"):
        read_run_file(path)
    run = read_run_file(path, known=lambda run: True)
    assert "rises" in warnings_about(run)[0]
    assert run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id) == run


def test_a_warm_up_as_long_as_the_run_is_doubted(tmp_path: Path) -> None:
    text = GOOD + "[training]\nsteps = 120\n[optimizer]\nwarmup_steps = "
    assert warnings_about(read_run_file(run_file(tmp_path, text + "119"))) == []
    (warning,) = warnings_about(read_run_file(run_file(tmp_path, text + "120")))
    assert warning.startswith("optimizer.warmup_steps (120) is not below training.steps (120)")
