"""What the founder of a three-stage pipeline downloads from a stand-in for the Hub on loopback.

The model is SmolLM2-135M-Instruct, sharded as large models are: in the order of its layers.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.swarm.inputs.huggingface.hub import download
from testkit.fakes import local_hub

_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_SHARDS: Final = 17
"""Sets the size of a shard. Qwen2.5-32B has this many."""
_START_S: Final = 300.0


def measure(folder: Path, model: Path | None = None) -> dict[str, float]:
    """Run `murmura new`, then `murmura run` until the founder serves its stage.

    Args:
      folder: for temporary files. Its path must be short enough for sockets.
      model: a directory with one weight file, in place of the default.
    """
    published = folder / "published"
    _publish(model or download(_MODEL), published)
    total = sum(file.stat().st_size for file in published.glob("*.safetensors"))
    with local_hub.serving(published, local_hub.published_hashes(published), "model") as hub:
        state = folder / "founder"
        environ = {**os.environ, **hub.environ(folder / "hub"), "MURMURA_STATE_DIR": str(state)}
        run_file = _create(folder, environ)
        by_new = _weight_bytes(hub)
        flags = "--run", str(run_file), "--threads", "1", "--nice", "0", "--notices", "off"
        with LocalNode(state, *flags, environ=environ) as node:
            node.wait_ready()
            node.wait_until(_has_stage, _START_S)
        return {
            "founder_download_share": _weight_bytes(hub) / total,
            "new_download_share": by_new / total,
        }


def _publish(source: Path, target: Path) -> None:
    from huggingface_hub import save_torch_state_dict
    from safetensors.torch import load_file

    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.safetensors"))
    stored = load_file(source / "model.safetensors")
    tensors = {name: stored[name] for name in sorted(stored, key=_with_padded_numbers)}
    total = sum(tensor.nbytes for tensor in tensors.values())
    save_torch_state_dict(tensors, target, max_shard_size=total // _SHARDS)


def _with_padded_numbers(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(4), name)


def _create(folder: Path, environ: dict[str, str]) -> Path:
    data = folder / "sums.jsonl"
    rows = ({"question": f"What is {n} + {n}?", "answer": str(2 * n)} for n in range(100))
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    options = "--model", local_hub.MODEL, "--stages", "3", "--lora", "16"
    run_file = folder / "run.toml"
    run_file.write_bytes(subprocess.check_output([*MURMURA, "new", data, *options], env=environ))
    return run_file


def _has_stage(status: dict[str, Any]) -> bool:
    return bool(status["services"].get("pipeline", {}).get("device"))


def _weight_bytes(hub: local_hub.LocalHub) -> int:
    return sum(each.byte_count for each in hub.downloads if each.name.endswith(".safetensors"))
