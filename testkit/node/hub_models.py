"""A sharded model for the local Hub."""

from __future__ import annotations

import shutil

from testkit.fakes.local_hub import COMMIT
from testkit.swarm.huggingface.folders import make_folder, transformers


def write_sharded(folder):
    make_folder(folder, tie_word_embeddings=True)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    (folder / "model.safetensors").unlink()
    model.save_pretrained(folder, max_shard_size="30KB")
    return folder


def cache(folder):
    repository = folder / "hub-cache/models--local--model"
    (repository / "refs").mkdir(parents=True, exist_ok=True)
    (repository / "refs/main").write_text(COMMIT)
    return shutil.copytree(folder / "model", repository / "snapshots" / COMMIT)
