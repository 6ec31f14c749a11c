"""The machine that creates a run. Members are assumed to be like it, unless options describe them."""

from __future__ import annotations

import importlib.util
import shutil
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.cpu_speed import uses_cpu_bfloat16
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.memory import Memory, idle_memory, usable_memory


@dataclass(frozen=True, slots=True, kw_only=True)
class FounderMachine:
    """It is read once, so that all settings and forecasts agree."""

    compute: FlopRate
    """Of one device."""
    memory: Memory
    """With an idle GPU."""
    upload_bytes_s: float = 0.0
    """The node's limit, if it has one."""
    has_bitsandbytes: bool = True

    # Only the report depends on these.
    has_memory_limit: bool = False
    """`memory` is the node's own limit."""
    threads: int = 1
    has_cpu_bfloat16: bool = False
    free_gpu_bytes: int = sys.maxsize
    free_disk_bytes: int = sys.maxsize
    checkpoints_kept: int = NodeConfig().checkpoints_kept

    @classmethod
    def read(cls, config: NodeConfig, cores: int, state_dir: Path) -> FounderMachine:
        """Takes seconds on a machine with a GPU."""
        memory = idle_memory(config)
        return cls(
            compute=FlopRate.of_node(config, config.threads or cores),
            memory=memory,
            upload_bytes_s=Hardware.of_node(config).stated_upload_bytes_s,
            has_bitsandbytes=importlib.util.find_spec("bitsandbytes") is not None,
            has_memory_limit=memory.host_bytes >> 20 == config.memory_max_mb,
            threads=config.compute_threads,
            has_cpu_bfloat16=uses_cpu_bfloat16(config),
            free_gpu_bytes=usable_memory(config).gpu_bytes,
            free_disk_bytes=_free_bytes(state_dir.absolute()),
            checkpoints_kept=config.checkpoints_kept,
        )


def _free_bytes(directory: Path) -> int:
    """The directory may not exist yet."""
    for path in (directory, *directory.parents):
        with suppress(OSError):
            return shutil.disk_usage(path).free
    return sys.maxsize
