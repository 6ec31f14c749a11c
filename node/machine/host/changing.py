"""Checks and records changes of settings. `node.machine.host.changes` has their precedence."""

from __future__ import annotations

import difflib
import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

from murmura.node.errors import ConfigError, NodeError, SettingError
from murmura.node.machine.host.changes import (
    CHANGEABLE,
    ORIGIN,
    Changes,
    read_changes,
    write_changes,
)
from murmura.node.machine.host.config import (
    KEYS,
    EffectiveSettings,
    NodeConfig,
    Setting,
    checked_values,
    parse_text,
)
from murmura.protocols.schema import SchemaError, encode

log = logging.getLogger(__name__)

_NO_LIMIT: Final = ("unlimited", "no limit")
_NO_RULE: Final = ("never", "off")
_DEFAULT_WORDS: Final = {
    "schedule_hours": ("always", "any time", *_NO_LIMIT),
    "schedule_programs": _NO_RULE,
    "threads": ("auto", "all cores but one"),
    **dict.fromkeys(("schedule_gpu_mb", "schedule_idle_load"), (*_NO_RULE, *_NO_LIMIT)),
    **dict.fromkeys(
        ("upload_mbit_s", "download_mbit_s", "traffic_gb_month", "memory_max_mb"), _NO_LIMIT
    ),
}
"""Besides `none`. They differ by setting, because hours of `never` must not mean always."""


def parse_changes(texts: Mapping[str, str]) -> dict[str, Any]:
    """Return the values of settings that are written as in variables. Raises ConfigError."""
    try:
        return checked_values({key: _plain(key, text) for key, text in texts.items()})
    except SchemaError as error:
        raise SettingError(error.path.partition("[")[0], error.problem) from error


def store_changes(effective: EffectiveSettings, values: Mapping[str, Any]) -> None:
    """Store values that outrank those of `effective` and of the last start. Raises NodeError."""
    stored = read_changes(effective.paths.state_dir)
    earlier = dict(stored.earlier)
    for given in effective.given:
        if given.key in values and not stored.outranks(given.key, given.value):
            earlier[given.key] = [*earlier.get(given.key, ()), given.value]
    write_changes(effective.paths.state_dir, Changes({**stored.values, **values}, earlier))


def record_start(effective: EffectiveSettings) -> None:
    """Note the values that are new in this start, and drop the changes that they replace."""
    stored = read_changes(effective.paths.state_dir)
    new = {
        setting.key: encode([s.value for s in (*effective.given, setting) if s.key == setting.key])
        for setting in map(effective.setting, CHANGEABLE)
        if (setting.is_typed or setting.is_configured)
        and not stored.outranks(setting.key, setting.value)
    }
    values = {key: value for key, value in stored.values.items() if key not in new}
    try:
        if new:
            write_changes(effective.paths.state_dir, Changes(values, stored.earlier | new))
    except NodeError as error:  # a full disk must not keep the node from starting
        log.warning("not saved for the next start: %s", error)


def outranked_flags(effective: EffectiveSettings) -> Iterator[Setting]:
    """Yield the flags that have no effect because of a later change."""
    for given in effective.given:
        used = effective.setting(given.key)
        if given.is_typed and used.origin == ORIGIN and encode(used.value) != encode(given.value):
            yield given


def _plain(key: str, text: str) -> Any:
    if key not in CHANGEABLE:
        raise _unchangeable(key)
    is_default = text.strip().lower() in ("", "none", *_DEFAULT_WORDS.get(key, ()))
    return getattr(NodeConfig(), key) if is_default else parse_text(key, text)


def _unchangeable(key: str) -> ConfigError:
    if key in KEYS:
        return ConfigError(
            f"only hours and limits can be changed, and {key} is not one of them",
            "put it in the settings file, or restart the node with its flag",
        )
    close = difflib.get_close_matches(key, CHANGEABLE, n=1, cutoff=0.5)
    hint = f"did you mean {close[0]}?" if close else f"known: {', '.join(CHANGEABLE)}"
    return ConfigError("there is no such setting", hint)
