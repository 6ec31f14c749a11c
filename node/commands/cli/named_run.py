"""`murmura run NAME` and `murmura run --run NAME`."""

from __future__ import annotations

import os

import click

from murmura.node.commands.cli.options import print_note
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.stored.catalogue import catalogue, generated_files, is_run_name, versions_called
from murmura.node.stored.moved_files import follow_moves
from murmura.node.stored.run.last_run import NAMED, with_stored_run
from murmura.node.stored.run_file.reading import written_pattern


def with_named_run(
    effective: EffectiveSettings, text: str, *, start_over: bool
) -> tuple[EffectiveSettings, str]:
    """Resume the run that --run or TEXT names, if either does. A path wins over a name.

    Returns the settings, and TEXT unless it was the name. Raises NodeError.
    """
    paths = effective.paths
    run = effective.setting("run")
    has_invite = effective.setting("join").is_typed and effective.config.join
    if not os.path.isfile(os.path.expanduser(run.value)) and is_run_name(paths, run.value):
        name = run.value
    elif (run.is_typed and run.value) or has_invite or not is_run_name(paths, text):
        return effective, text
    elif os.path.lexists(text) or "/" in text:
        if "/" not in text:
            print_note(f"{text} is a path here; `murmura run --run NAME` resumes a run by name")
        return effective, text
    else:
        name, text = text, ""
    if start_over:
        raise click.UsageError("--start-over takes the data or a run file, not the name of a run")
    run_id = versions_called(catalogue(paths), name)[-1].run_id  # even if it is unfinished
    follow_moves(paths, run_id)
    effective = with_stored_run(effective, run_id)
    if text and not effective.setting("data").is_typed:
        return effective.with_values(NAMED, data=""), text
    if not effective.config.data and (file := next(generated_files(paths, run_id), None)):
        # Earlier releases remembered the data of the last run only.
        place = written_pattern(effective.with_values(NAMED, run=str(file)).config)
        effective = effective.with_values(NAMED, data=place)
    return effective, text
