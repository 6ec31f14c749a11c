"""What surrounds every scenario: what is checked before, and what counts as a failure."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from murmura.node import exit_codes
from murmura.node.commands.demo import main
from murmura.node.commands.demo.result import Options, Result, Slow
from murmura.node.errors import NodeError


@pytest.mark.parametrize(
    ("broken", "code"),
    [
        ((), exit_codes.OK),
        ((Slow("the demo took 900 s, at most 240 s are allowed"),), exit_codes.OK),
        (("3 microbatches were not counted",), exit_codes.FAILED),
        ((Slow("it took long"), "and it was wrong"), exit_codes.FAILED),
    ],
)
def test_a_slow_machine_is_told_and_only_a_wrong_result_fails(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    broken: tuple[str, ...],
    code: int,
) -> None:
    class Scenario:
        @staticmethod
        def run(*given: Any, **named: Any) -> Result:
            return Result(figures={}, summary="done\n", broken=broken)

    monkeypatch.setattr(main.importlib, "import_module", lambda name: Scenario)
    monkeypatch.setattr(main, "check_machine", lambda options, free_mb: None)
    assert main.run(Options(keep=tmp_path)) == code
    said = capsys.readouterr().err
    assert all(sentence in said for sentence in broken)
    assert said.count("slow: ") == sum(isinstance(sentence, Slow) for sentence in broken)


@pytest.mark.parametrize("mode", main.SCENARIOS)
def test_a_machine_without_room_is_named_before_anything_starts(mode: str) -> None:
    with pytest.raises(NodeError, match="500 MB are free"):
        main.check_machine(Options(mode=mode), free_mb=500)
    main.check_machine(Options(mode=mode), free_mb=4000)


def test_logs_and_journals_of_every_swarm_are_kept_by_node(tmp_path: Path) -> None:
    folder, kept = tmp_path / "made", tmp_path / "kept"
    for name in ("run.toml", "n1/log", "n1/runs/ab12/records.msgpack", "calm/n1/log", "n1/secret"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    kept.mkdir()
    main._keep(folder, kept)
    main.check_paths(kept / main.MODEL_FILE, kept)  # the next demo may replace them
    (kept / main._MARK).unlink()
    found = {str(path.relative_to(kept)) for path in kept.rglob("*") if path.is_file()}
    assert found == {"run.toml", "n1/log", "n1/records.msgpack", "calm/n1/log"}


@pytest.mark.parametrize("name", [main.MODEL_FILE, "run.toml", "mine.log"])
def test_a_demo_replaces_no_file_of_the_user(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("The only copy.")
    with pytest.raises(NodeError, match=name):
        main.run(Options(keep=tmp_path))
    assert [file.read_text() for file in tmp_path.iterdir()] == ["The only copy."]
