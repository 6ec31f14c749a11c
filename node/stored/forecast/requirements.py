"""What a run needs from a member's machine, checked before its model is downloaded.

`folder` is the run's directory. The model's size is known once that has the model's file list.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.disk import checkpoint_bytes, outer_file_bytes
from murmura.node.stored.forecast.memory import check_fits, forecasts, local_memory, mapped_bytes
from murmura.node.stored.run import model_store
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import size_text
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.cache_folder import QUANTIZED, cached_bytes
from murmura.swarm.runtime.extras import check_extras


@dataclass(frozen=True, slots=True)
class Storage:
    """For the smallest part of the model that a member can host."""

    download_bytes: int | None
    """None if the model's size is unknown."""
    checkpoint_bytes: int
    download_bytes_max: int = 0
    """The host of a stage may also fetch those that it audits, and reads Hub files whole."""
    working_bytes: int = 0
    """State and streamed layers, which are in files instead of memory."""

    @classmethod
    def of(cls, run: RunSpec, config: NodeConfig, folder: Path) -> Storage:
        share = _hosted_share(run, config)
        directory = run.model.directory
        missing: int | None = 0
        if directory and not config.model:
            missing = model_store.missing_bytes(folder, directory.sha256)
        state = 0
        if (model := run.model.transformer) and config.checkpoints:
            state = checkpoint_bytes(run, model)
        working = int(share * outer_file_bytes(run, model)) if model else 0
        if config.host:
            working += max(
                0, mapped_bytes(run, local_memory(config)) - cached_bytes(folder / QUANTIZED)
            )
        return cls(missing and int(share * missing), int(share * state), missing or 0, working)

    def disk_bytes(self, checkpoints_kept: int) -> int:
        """The least that a node needs: a new checkpoint is written before an old one is deleted."""
        checkpoints = (checkpoints_kept + 1) * self.checkpoint_bytes
        return (self.download_bytes or 0) + self.working_bytes + checkpoints


def check_packages(run: RunSpec, config: NodeConfig) -> None:
    """Raise ConfigError if an extra is missing. Imports none of them."""
    needed = model_kind(run.model).packages(holds_weights=config.host)
    check_extras(needed, "this run's model", ConfigError)


def check_machine(run: RunSpec, config: NodeConfig, folder: Path) -> None:
    """Raise ConfigError if packages, memory or the download limit rule the run out."""
    if not (config.host or config.train):
        return
    check_packages(run, config)
    check_fits(run, config)
    download = Storage.of(run, config, folder).download_bytes or 0
    if download > config.fetch_max_mb * 1e6:
        raise ConfigError(
            f"this machine would download {size_text(download)} of the run's model, more than its"
            f" limit of {size_text(config.fetch_max_mb * 1e6)}",
            "raise it with `murmura join INVITE --fetch-max-mb MB`",
        )


def unfit_reason(run: RunSpec, config: NodeConfig, folder: Path) -> str:
    """Return the result of `check_machine` in words; empty if it passes."""
    try:
        check_machine(run, config, folder)
    except ConfigError as error:
        return error.reason
    return ""


def check_room(storage: Storage, config: NodeConfig, folder: Path) -> None:
    """Raise ConfigError if the disk or a month's traffic is too small. A member waits for either."""
    state_dir = folder.parent.parent
    free = shutil.disk_usage(folder if folder.exists() else state_dir).free
    if (least := storage.disk_bytes(checkpoints_kept=1)) > free:
        raise ConfigError(
            f"the run needs at least {size_text(least)} of disk space, and {state_dir}"
            f" has {size_text(free)}",
            "free some (`murmura runs` lists earlier runs), or use `murmura join INVITE --state-dir DIR`",
        )
    download = storage.download_bytes or 0
    if config.traffic_gb_month is not None and download > config.traffic_gb_month * 1e9:
        raise ConfigError(
            f"downloading {size_text(download)} of the run's model would exceed a month's allowance",
            "raise it with `murmura join INVITE --traffic-gb-month GB`",
        )


def _hosted_share(run: RunSpec, config: NodeConfig) -> float:
    stages = [part.parameters for part in forecasts(run) if part.stage is not None]
    if not stages:
        return float(config.host or config.train)
    return min(stages) / sum(stages) if config.host else 0.0
