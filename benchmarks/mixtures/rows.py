"""What 4-bit rows save and cost in `moe` mode: the same run from scratch with them and with 8 bits.

One trainer calls two hosts, which have all experts, so every row is encoded. The trainer, the calls
and the hosts are the product's, on a network in memory. `transformers` scores the assembled model.
"""

from __future__ import annotations

import tempfile
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any, Final

import torch
import transformers
import trio
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor

from murmura.moe.calls.layer_host import LayerHost
from murmura.moe.trunk.layer_trainer import LayerTrainer
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.moe.settings import MoeSpec, grids_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX
from murmura.swarm.runtime.calls import Answer, Incoming
from murmura.swarm.training.learner.task import open_task
from testkit.contract.runs import command
from testkit.moe.huggingface.team import Team
from testkit.moe.nodes import PATIENT, in_thread, nodes, until_known

_SEEDS: Final = (1, 2)
_HOSTS: Final = 2
_TOKENS: Final = 120_000
_CONTEXT: Final = 64
_BATCH: Final = 12
_TEST_SHARE: Final = 0.05
_TEST_ROWS: Final = 256
_END: Final = "<|endoftext|>"
_CONFIG: Final[dict[str, Any]] = {
    "vocab_size": 512,
    "hidden_size": 128,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "num_experts": 8,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "norm_topk_prob": True,
    "tie_word_embeddings": True,
}


@dataclass(slots=True)
class _Outcome:
    sent_bytes: int = 0
    """Of the tensors of all calls and answers."""
    test_loss: float = 0.0


def measure(text: Path | None) -> dict[str, Any]:
    """Train on a text, or else on Python's manual. Its end is the test set."""
    content = text.read_text("utf-8") if text else "\n\n".join(topics.values())
    split = int(len(content) * (1 - _TEST_SHARE))
    with tempfile.TemporaryDirectory(prefix="murmura-") as temporary:
        run, test = _prepare(Path(temporary), training=content[:split], test=content[split:])
        coarse, fine = (
            [trio.run(_play, _variant(run, coding, seed), test) for seed in _SEEDS]
            for coding in ("int4", "int8")
        )
    pairs = list(zip(coarse, fine, strict=True))
    return {
        "moe_bytes_ratio": fmean(a.sent_bytes / b.sent_bytes for a, b in pairs),
        "moe_loss_ratio": fmean(a.test_loss / b.test_loss for a, b in pairs),
        "moe_int4_test_losses": [each.test_loss for each in coarse],
        "moe_int8_test_losses": [each.test_loss for each in fine],
    }


def _prepare(folder: Path, *, training: str, test: str) -> tuple[RunSpec, Tensor]:
    """Return the run that `murmura new` writes, and the test rows."""
    data, model, run_file = folder / "text.txt", folder / "model", folder / "run.toml"
    data.write_text(training, "utf-8")
    words = ByteLevelBPETokenizer()
    words.train(str(data), _CONFIG["vocab_size"], show_progress=False, special_tokens=[_END])
    words.save(file := str(folder / "tokenizer.json"))
    transformers.PreTrainedTokenizerFast(tokenizer_file=file, eos_token=_END).save_pretrained(model)
    transformers.Qwen3MoeConfig(**_CONFIG).save_pretrained(model)
    options = f"--mode moe --context {_CONTEXT} --batch {_BATCH} --tokens {_TOKENS} --no-owner"
    written = command(folder / "owner", "new", data, "--model", model, *options.split())
    run_file.write_text(written.stdout)
    rows = torch.tensor(words.encode(test).ids).unfold(0, _CONTEXT, _CONTEXT)
    return read_run_file(run_file), rows[:_TEST_ROWS]


def _variant(run: RunSpec, coding: Any, seed: int) -> RunSpec:
    return replace(run, seed=seed, table=replace(run.settings(MoeSpec), activations=coding))


async def _play(run: RunSpec, test: Tensor) -> _Outcome:
    outcome = _Outcome()

    async def counted(host: LayerHost, incoming: Incoming) -> Answer:
        answer = await host.answer(incoming)
        outcome.sent_bytes += sum(t.data.nbytes for t in (*incoming.tensors, *answer.tensors))
        return answer

    async with nodes(1 + _HOSTS, settings=PATIENT) as (_, members):
        team = Team(run, members, "cpu")
        for index, host in enumerate(team.hosts):
            await team.answer_with(index, partial(counted, host))
        for grid in grids_of(run):
            for index, uid in enumerate(grid.uids()):
                await team.host(1 + index % _HOSTS, uid)
            await until_known(members[0], len(grid), grid)
        outcome.test_loss = _test_loss(await in_thread(_train, team), test)
    return outcome


def _train(team: Team) -> dict[str, Tensor]:
    """Return the whole model's parameters."""
    trainer = LayerTrainer(team.run, team.client, None)
    learner = trainer.build_learner(open_task(team.run).text, salt=b"", device="cpu")
    for _ in range(team.run.training.steps):
        learner.train_batch()
    assert learner.workers is not None
    learner.workers.close()
    trunk = learner.hosted.parameters()
    return dict(
        team.architecture.assemble(trunk, lambda uid: team.experts[uid].hosted.parameters())
    )


@torch.no_grad()
def _test_loss(parameters: dict[str, Tensor], rows: Tensor) -> float:
    model = transformers.Qwen3MoeForCausalLM(transformers.Qwen3MoeConfig(**_CONFIG)).eval()
    for name, parameter in model.named_parameters():
        parameter.copy_(parameters[PREFIX + name])
    return float(model(rows, labels=rows, output_router_logits=False).loss)
