"""The kinds of runs: what `murmura new` writes for tiny models, with few steps."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

from murmura.node.commands.create.kept import kept_path
from murmura.node.machine.host.paths import default_state_dir
from testkit.swarm.export.gguf.exports import write_mixture
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.peft_adapters import write_adapters
from testkit.world.inputs import write_corpus, write_faq, write_pairs, write_text
from testkit.world.node import Node
from testkit.world.world import World

_CORPUS_TOKENS: Final = 18_000
_FAR_DELAY_S: Final = 1.0
"""Averaging over such a link costs more than it saves, so the planner uses standby."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    mode: str
    options: str
    """Of `murmura new`. The directory `base` has a Hugging Face model, and `adapters` its adapters."""
    keys: Mapping[str, object]
    """Replaces keys of the run file, given as `table.key`. None removes one."""
    data: Literal["text", "own text", "own questions", "shards", "pairs"] = "text"
    base: Mapping[str, Any] | None = None
    """The settings of that model."""
    is_pretrained: bool = True
    layer_s: float = 0.6
    """See `Node`. With it, three members need about two minutes for the run."""
    has_far_members: bool = False
    speeds: tuple[float, ...] = (1.0, 1.4, 0.7)
    """Of the members, in turn. Those after the third join late."""

    def with_keys(self, keys: Mapping[str, object]) -> Kind:
        return replace(self, keys={**self.keys, **keys})


def _steps(count: int) -> dict[str, object]:
    return {
        "training.steps": count,
        "training.tokens": None,
        "training.passes": None,
        "training.evaluate_every": count // 2,
        "training.evaluation_samples": 8,
        "optimizer.warmup_steps": 2,
    }


def _whole_model_kinds(mode: str) -> dict[str, Kind]:
    options = f"--mode {mode} --context 16 --tokens 8k"
    shared = Kind(mode=mode, options=options, keys=_BYTE_MODEL | _steps(64))
    own = f"{options} --own-data --members 2"
    return {
        mode: shared,
        f"{mode}, own data": replace(shared, options=own, data="own text", layer_s=0.25),
        f"{mode}, shards": Kind(
            mode=mode,
            options=f"{options} --model base --shards --batch 8",
            keys={"data.mix": 1, **_steps(48)},
            data="shards",
            is_pretrained=False,
            base={"num_hidden_layers": 1},
        ),
    }


_BYTE_MODEL: Final[dict[str, object]] = {"model.layers": 1, "model.width": 16}
_COLLECTIVE: Final = _whole_model_kinds("collective")
_GROUP: Final = {"collective.expected_peers": 4}
"""Runs this short gain little from a group, whose members would otherwise become spares."""
_SHARED: Final = _COLLECTIVE["collective"].with_keys(_GROUP)
_LONGER: Final = replace(_SHARED, layer_s=0.4).with_keys(_steps(112))
"""In a shorter run, the planner leaves most of the work to one machine."""
_SHARDED: Final = _COLLECTIVE["collective, shards"].with_keys(_GROUP)
_PIPELINE: Final = Kind(
    mode="pipeline",
    options="--model base --lora 2 --stages 3 --context 16 --batch 2",
    keys=_steps(20),
    base={"num_hidden_layers": 3, "intermediate_size": 3072},  # a layer exceeds a chunk of 1 MiB
    layer_s=1.0,
)
_TWO_STAGES: Final = replace(
    _PIPELINE, options="--model base --lora 2 --stages 2 --context 16 --batch 2"
)
_MIXTURE: Final = Kind(
    mode="moe",
    options="--model base --mode moe --members 3 --context 16 --batch 6",
    keys=_steps(24),
    base={"num_hidden_layers": 1, "num_experts": 6},
    layer_s=2.0,
)
_PREFERENCES: Final = {
    f"{mode}, preferences": Kind(
        mode=mode,
        options=f"--model adapters --no-chat-template --lr 0.01 {options}",
        keys=_steps(steps) | {"model.merged": "false" if mode == "gossip" else "true"},
        data="pairs",
        base={"num_hidden_layers": 2},
        layer_s=layer_s,
    )
    for mode, options, steps, layer_s in (
        ("collective", "--batch 4", 96, 0.15),
        ("gossip", "--mode gossip --batch 4", 48, 0.2),
        ("pipeline", "--stages 2 --batch 2", 20, 0.8),
    )
}
KINDS: Final = {
    **_COLLECTIVE,
    "collective": _LONGER,
    "collective, shards": replace(_SHARDED, layer_s=0.4).with_keys(_steps(112)),
    "collective, standby": replace(_SHARED, has_far_members=True),
    "collective, spares": replace(
        _LONGER.with_keys({"collective.expected_peers": None}), speeds=(1, 0.15, 1, 1)
    ),
    "collective, reserve": _LONGER.with_keys({"collective.group_max": 2}),
    "collective, seats": replace(
        _SHARED.with_keys({"collective.group_max": 3, **_steps(128)}), speeds=(1, 1, 1, 2.5)
    ),
    "collective, lion": _LONGER.with_keys(
        {"collective.method": '"lion"', "collective.aggregate": '"mean"'}
    ),
    "collective, fragments": replace(_SHARED, layer_s=0.25).with_keys(
        {
            "collective.recipe": None,
            "collective.spares": None,
            "collective.spot_checks": None,
            "collective.aggregate": None,
            "collective.resume_exchanges": None,
            "collective.local_steps": 8,
            "collective.fragments": 2,
            "collective.overlap_steps": 1,
        }
    ),
    "collective, shards, standby": replace(_SHARDED, has_far_members=True),
    "collective, shards, reserve": _SHARDED.with_keys({"collective.group_max": 2}),
    "collective, 16-bit experts": Kind(
        mode="collective",
        options="--model base --expert-bits 16 --context 16 --tokens 8k --batch 8",
        keys=_steps(112) | _GROUP,
        base={"num_hidden_layers": 1, "num_experts": 4, "initializer_range": 0.02},
        is_pretrained=False,
        layer_s=0.4,
    ),
    **_whole_model_kinds("gossip"),
    "pipeline": _PIPELINE,
    "pipeline, replicas": _TWO_STAGES.with_keys({"pipeline.spares": None}),
    "pipeline, spares": _TWO_STAGES,
    "pipeline, all weights": replace(
        _PIPELINE,
        options="--model base --all-weights --stages 2 --context 16 --batch 2",
        base={"num_hidden_layers": 2},
        layer_s=1.5,
    ),
    "pipeline, packed": replace(_PIPELINE, layer_s=0.5).with_keys(
        {"training.batch": 4, "pipeline.microbatches": 2, "pipeline.packed": "true"}
    ),
    **_PREFERENCES,
    "moe": _MIXTURE.with_keys({"moe.activations": '"int4"'}),
    "moe, full machines": replace(_MIXTURE, is_pretrained=False).with_keys(
        {"moe.experts_per_node": 2}
    ),
    "moe, byte model": Kind(
        mode="moe",
        options="--mode moe --moe 6 --members 3 --context 16 --tokens 8k",
        keys={**_BYTE_MODEL, **_steps(32), "moe.hidden": 32, "moe.experts_per_node": 4},
        layer_s=1.2,
    ),
    "routed": Kind(
        mode="routed",
        options="--model base --lora 2 --experts --batch 1",
        keys={**_steps(6), "training.rehearsal.context": 8},
        data="own questions",
        base={"num_hidden_layers": 1},
        layer_s=3.0,
    ),
}
NEXT_KIND: Final = _SHARED.with_keys({**_steps(4), "training.batch": 2})
"""The second run of a team."""


class Run:
    """One private run, and the command lines with which nodes take part in it."""

    def __init__(self, world: World, kind: Kind, name: str = "first") -> None:
        self.kind = kind
        self.name = name
        self.file = Path(f"{name}.toml")
        self._world = world

    async def write(self, owner: Node) -> None:
        """Write the run file, and the owner's data and base model."""
        kind = self.kind
        base = owner.files / f"{self.name}-base"
        if kind.base is not None:
            is_mixture = kind.mode == "moe" or "num_experts" in kind.base
            write: Any = write_mixture if is_mixture else partial(write_family, "smollm2")
            write(base, **kind.base)
            if not kind.is_pretrained:
                (base / "model.safetensors").unlink()
        options = kind.options.replace(" base", f" {base}")
        if " adapters" in options:
            adapters = write_adapters(owner.files / f"{self.name}-adapters", base)
            options = options.replace(" adapters", f" {adapters}")
        text = await owner.output(f"new {self.write_data(owner)} {options} --name {self.name}")
        for key, value in kind.keys.items():
            text = _with_key(text, key, value)
        self.file.write_text(text)

    def write_data(self, node: Node, edition: int = 0) -> Path:
        """Write a node's data, and return its path."""
        path = node.files / self.name
        match self.kind.data:
            case "shards":
                write_corpus(path, _CORPUS_TOKENS)
            case "pairs":
                write_pairs(path := path.with_suffix(".jsonl"))
            case "own questions":
                write_faq(path := path.with_suffix(".jsonl"), self._number(node), edition)
            case _:
                write_text(path := path.with_suffix(".txt"), self._number(node), paragraphs=200)
        return path

    async def found(self, owner: Node, flags: str = "") -> None:
        await self.write(owner)
        self.start_node(owner, f"--run {self.file} {flags}")

    async def train(self, owner: Node, flags: str = "") -> None:
        """Found it with `murmura train`, which finds the edited run file and its key as its own."""
        await self.write(owner)
        data = self.write_data(owner)
        kept = kept_path(str(data), owner.state_dir / "texts")
        kept.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        owner.state_dir.chmod(0o700)
        kept.write_text(self.file.read_text())
        shutil.copy(default_state_dir(os.environ) / "owner.key", owner.state_dir)
        self.start_node(owner, f"{data} {flags}")

    async def join(self, node: Node, member: Node, flags: str = "") -> None:
        """Join with an invite from a member that is running."""
        self.start_node(node, f"--join {await member.invite()} {flags}")

    async def start(self, **flags: str) -> list[Node]:
        """Start the nodes with these names and flags. The first one founds the run."""
        owner, *others = map(self._world.node, flags)
        await self.found(owner, flags[owner.name])
        for node in others:
            await self.join(node, owner, flags[node.name])
        return [owner, *others]

    def start_node(self, node: Node, line: str) -> None:
        kind = self.kind
        number = self._number(node)
        node.layer_s = kind.layer_s / kind.speeds[number % len(kind.speeds)]
        if kind.has_far_members and number % 2:
            self._world.internet.delays_s[node.name] = _FAR_DELAY_S
        node.start(f"{self.write_data(node)} {line}" if kind.data.startswith("own") else line)

    def _number(self, node: Node) -> int:
        return list(self._world.nodes).index(node.name)


def _with_key(text: str, name: str, value: object) -> str:
    table, _, key = name.rpartition(".")
    head, title, rest = text.partition(f"\n[{table}]")
    body, bracket, tail = rest.partition("\n[")
    assert title, f"the run file has no table {table}"
    line = "" if value is None else f"\n{key} = {value}"
    return head + title + line + re.sub(rf"(?m)^{key} = .*", "", body) + bracket + tail
