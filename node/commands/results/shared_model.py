"""The result of a mode that declares no other: one model, from the running node or its checkpoints.

Exporting from a running node does not load torch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from murmura.node.commands.results.stored_export import export_last_run
from murmura.node.errors import ControlError, NodeError, NotRunningError
from murmura.node.machine.control.client import open_control
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.stored.catalogue import with_stored_runs
from murmura.node.stored.exports.options import check_options
from murmura.node.stored.result import earlier_result
from murmura.node.stored.run.snapshot import snapshot_path
from murmura.node.stored.runs import last_spec
from murmura.swarm.mode_info import EXPORT_OPTIONS, FORMAT_OPTIONS, ExportOptions

if TYPE_CHECKING:
    from murmura.swarm.inputs.inference.source import Source

_SILENCE_S: Final = 60.0
_LAST: Final = "--last takes the last step"


@dataclass(frozen=True, slots=True)
class SharedModel:
    """Implements `Result`, and also raises NodeError. The fields are those of `open_result`."""

    settings: EffectiveSettings
    say: Callable[[str], None]
    also: Sequence[Path]
    last: bool = False

    def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        if not options.get("personal"):
            return self._export_shared(path, options)
        from murmura.node.commands.results.personal import export_personal  # loads torch

        which = {key: options[key] for key in options if key not in ("personal", *FORMAT_OPTIONS)}
        shared = partial(self._export_shared, options=which)
        return export_personal(path, self.settings, shared, ExportOptions.of(options), self.say)

    @contextmanager
    def open_model(self, expert: str) -> Iterator[Source]:
        """Generate through the running node if it offers that, and otherwise load a snapshot."""
        from murmura.node.commands.results.exported import (  # these load torch
            open_export,
            refuse_expert,
        )
        from murmura.node.commands.results.stages import open_stages

        refuse_expert(expert)
        is_newest = self.last or not earlier_result(self.settings.paths)  # which the stages hold
        if is_newest and (stages := open_stages(self.settings.paths)) is not None:
            yield stages.source()
            return
        with snapshot_path(self.settings.paths) as snapshot:
            for warning in self._export_shared(snapshot, {}).get("warnings", ()):
                self.say(warning)
            yield open_export(snapshot, self.settings.config.device).source()

    def _export_shared(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the run's result, unless the options name a model."""
        is_named = self.last or options.keys() - {*FORMAT_OPTIONS, "force"}
        if is_named or not (step := earlier_result(self.settings.paths)):
            return self._export_named(path, options)
        try:
            facts = self._export_named(path, {**options, "best": True})
        except NodeError as error:
            reason = f"the run's result is the model of step {step:,}: {error.reason}"
            raise NodeError(reason, "; ".join(filter(None, (error.hint, _LAST)))) from error
        facts["warnings"].append(f"the run's result is the better model of step {step:,}; {_LAST}")
        return facts

    def _export_named(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        try:
            with open_control(self.settings.paths) as client:
                request = {"path": str(path.absolute()), **options}
                return dict(client.call_patiently("export", silence_s=_SILENCE_S, **request))
        except NotRunningError as error:
            if (facts := self._export_stored(path, options)) is None:
                raise with_stored_runs(error, self.settings.paths) from error
            what = "this run is stopped" if self.settings.paths.named_run else "no node is running"
            facts["warnings"].append(f"{what}; exported from the stored checkpoints")
            return facts
        except ControlError as error:
            if error.code != "not-now":
                raise
            return self._export_instead(path, options, error)

    def _export_instead(
        self, path: Path, options: Mapping[str, Any], refusal: ControlError
    ) -> dict[str, Any]:
        """Use the disk of a node that is paused, starting or waiting for members."""
        try:
            facts = self._export_stored(path, options)
        except ControlError:
            raise
        except NodeError as error:
            raise NodeError(f"{refusal.reason}; {error.reason}", refusal.hint) from error
        if facts is None:
            raise refusal
        facts["warnings"].append(
            "the node is paused, starting or waiting for members; exported from the stored checkpoints"
        )
        return facts

    def _export_stored(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return None if there are no checkpoints, or an option needs the running mode."""
        paths = self.settings.paths
        if further := [option for option in options if option not in (*EXPORT_OPTIONS, "force")]:
            if spec := last_spec(paths):
                check_options(spec.mode, further)
            return None
        form = ExportOptions.of(options)
        return export_last_run(
            path, paths, form, best="best" in options, also=self.also, force="force" in options
        )
