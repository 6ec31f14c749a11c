"""Changes the hours and limits of a running node."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from murmura.node.daemon.devices.division import Division
from murmura.node.daemon.monitoring.status import SCHEMA_VERSION
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import ControlError, NodeError, SettingError
from murmura.node.machine.control.server import Handler, Params
from murmura.node.machine.host.changes import CHANGEABLE
from murmura.node.machine.host.changing import parse_changes, store_changes
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig, with_changes
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.machine.lifecycle.hub_limits import node_client
from murmura.node.stored.forecast.memory import check_fits, least_limit_mb
from murmura.protocols.schema import encode

log = logging.getLogger(__name__)

_SIZING: Final = frozenset({"threads", "memory_max_mb"})
"""Threads, caches and stages are sized for these when the model is loaded."""
_TRAFFIC: Final = frozenset({"upload_mbit_s", "download_mbit_s", "traffic_gb_month"})
"""The nodes of further devices get their share of these when they start."""


class LiveSettings:
    def __init__(
        self, participation: Participation, effective: EffectiveSettings, division: Division | None
    ) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._config = division.whole if division else effective.config
        self._started = replace(effective, config=self._config)
        is_divided = division and division.siblings
        self._fixed = _SIZING | _TRAFFIC if is_divided else _SIZING
        if participation.skip_reason:  # a start decides whether the run is within the allowance
            self._fixed |= {"traffic_gb_month"}

    def commands(self) -> dict[str, Handler]:
        return {"settings": self._settings, "configure": self._configure}

    def catch_up(self) -> None:
        """Apply what a command has stored while this node was starting, and could not be asked."""
        config = with_changes(self._started).config
        self._apply({key: getattr(config, key) for key in CHANGEABLE})

    async def _settings(self, params: Params) -> dict[str, Any]:
        values = {key: encode(getattr(self._config, key)) for key in CHANGEABLE}
        return {"schema_version": SCHEMA_VERSION, "settings": values}

    async def _configure(self, params: Params) -> dict[str, Any]:
        """Change all of the settings or none."""
        if self._machine.pausing.embedded:
            raise NodeError("this node runs inside a script, which chooses its settings")
        texts = {key: text for key, text in params.items() if isinstance(text, str)}
        if len(texts) < len(params):
            raise ControlError("bad-params", "each value must be text")
        values = parse_changes(texts)
        if "memory_max_mb" in values:
            self._check_memory(replace(self._config, **values))
        store_changes(self._started, values)
        reloads = self._apply(values)
        if "internet" in values:
            await self._machine.network.find_addresses(self._machine.config)
        await self._machine.pausing.read_rival()
        warnings = self._machine.pausing.status()["warnings"]
        return await self._settings({}) | {"reloads": reloads, "warnings": warnings}

    def _check_memory(self, config: NodeConfig) -> None:
        """Refuse a limit with which the node could not start again."""
        if (run := self._participation.membership.spec) is None:
            return
        if config.memory_max_mb and config.memory_max_mb < (need := least_limit_mb(run, config)):
            raise SettingError("memory_max_mb", f"is too low: this run needs at least {need:,} MB")
        check_fits(run, config)

    def _apply(self, values: Mapping[str, Any]) -> bool:
        """Return whether the node has to load its model again."""
        machine = self._machine
        new = {key: value for key, value in values.items() if value != getattr(self._config, key)}
        if not new:
            return False
        log.info("changed settings: %s", ", ".join(new), extra=DISPLAY)
        self._config = replace(self._config, **new)
        live = {key: value for key, value in new.items() if key not in self._fixed}
        config = machine.config = replace(machine.config, **live)
        machine.rates.limit(config.upload_bytes_per_s, config.download_bytes_per_s)
        self._participation.transfers.hub.meter = node_client(config, machine.rates).meter
        machine.pausing.configure(self._config)
        if live != new and machine.lifecycle.takes_work:
            machine.lifecycle.drain_to_restart("to apply new limits", machine.pausing.hand_over_s)
        return live != new
