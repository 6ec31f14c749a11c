"""One rank of a user's training script: a two-layer Llama under `murmura.attach`.

A step's batch depends only on the peer and the step, and the ranks divide it. So any number of
ranks should compute what one process does.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

import murmura

BATCH: Final = 6
_VOCABULARY: Final = 61


def build(*, lora: bool) -> Any:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes: dict[str, Any] = {"hidden_size": 32, "intermediate_size": 50, "num_attention_heads": 2}
    torch.manual_seed(0)
    model: Any = LlamaForCausalLM(LlamaConfig(vocab_size=_VOCABULARY, num_hidden_layers=2, **sizes))
    if not lora:
        return model
    from peft import LoraConfig, get_peft_model

    return get_peft_model(model, LoraConfig(r=4, target_modules="all-linear"))


def wrap(model: nn.Module, kind: str) -> nn.Module:
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        layers = [part for part in model.modules() if type(part).__name__ == "LlamaDecoderLayer"]
        for part in (*layers, model):
            fully_shard(part)
    return model


def main(folder: Path, rank: int, job: dict[str, Any]) -> None:
    """Write the final parameters and status to the folder."""
    torch.set_num_threads(1)
    if job["wrapper"]:
        store = f"file://{folder / 'store'}"
        dist.init_process_group("gloo", store, rank=rank, world_size=job["ranks"])
    model = build(lora=job["lora"])
    wrapped = wrap(model, job["wrapper"])
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-3)
    strategy = (
        None
        if job["invite"]
        else murmura.DiLoCo(
            local_steps=4,
            outer_rate=0.7,
            outer_momentum=0.5,
            peers_to_start=job["peers"],
            gather_floor_s=60.0,
            gather_ceiling_s=120.0,
        )
    )
    with murmura.attach(
        optimizer, job["invite"], model=wrapped, strategy=strategy, steps=job["steps"],
        listen=("/ip4/127.0.0.1/tcp/0",),
    ) as swarm:  # fmt: skip
        generator = torch.Generator().manual_seed(job["data_seed"])
        while not swarm.finished:
            x = torch.randint(_VOCABULARY, (BATCH, 16), generator=generator)[rank :: job["ranks"]]
            optimizer.zero_grad()
            wrapped(input_ids=x, labels=x).loss.backward()
            with torch.no_grad():  # FSDP2 keeps gathered copies after such a pass
                wrapped(input_ids=x)
            optimizer.step()
            (folder / f"stepped{rank}").touch()
    whole = {name: getattr(p, "full_tensor", p.detach)() for name, p in model.state_dict().items()}
    save_file(whole, folder / f"{rank}.safetensors")
    (folder / f"{rank}.json").write_text(json.dumps(swarm.status()))
    if job["wrapper"]:
        dist.destroy_process_group()


if __name__ == "__main__":
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    main(Path(sys.argv[1]), int(sys.argv[2]), json.loads(sys.argv[3]))
