"""The result of `byte_model`, `fine_tuning` or `pretraining`, and the tables that they share."""

from __future__ import annotations

from dataclasses import dataclass

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.schema import encode
from murmura.swarm.runtime.planning.tables import Commented, Table


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """A run's length, and its division into steps."""

    tokens: int
    seconds: float
    """The time of its arithmetic on one member, or on one for each stage."""
    batch: int
    steps: int
    evaluate_every: int
    """The shortest interval that is of use. A short run cannot afford it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Design:
    """What is trained, for how long, and with which optimizer."""

    model: Commented
    layers: int
    width: int
    trained_parameters: int
    work: Work
    optimizer: Table


def schedule_keys(warmup_steps: int) -> Table:
    return {
        "lr_min": 0.0,
        "schedule": Commented("wsd", "warmup, a constant rate, then linear decay"),
        "warmup_steps": min(100, warmup_steps),
    }


def model_table(model: HuggingFaceSpec, *, has_weights: bool) -> Commented:
    """Return `[model]` for a Hugging Face model."""
    embeddings = "share weights" if model.tied else "are separate"
    table: Table = {
        "kind": "huggingface",
        "folder": Commented(model.folder, "local path; does not affect the run ID"),
        "sha256": Commented(model.sha256, "hash of the config, tokenizer and weights"),
        "files": Commented(model.files, "format version of the hash; not a count"),
        "parameters": model.parameters,
        "layers": model.layers,
        "width": model.width,
        "vocabulary": model.vocabulary,
        "tied": Commented(model.tied, f"input and output embeddings {embeddings}"),
        "context": Commented(model.context, "longest sequence in tokens"),
    }
    if lora := model.lora:
        table["base_bits"] = Commented(
            model.base_bits, "bits per frozen weight; 8 and 4 save memory and lose some accuracy"
        )
        table["nf4_parameters"] = Commented(
            model.nf4_parameters or None, "published in 4 bits, and kept so"
        )
        table["lora"] = Commented(
            {
                "rank": lora.rank,
                "expert_rank": Commented(
                    lora.expert_rank or None, "a token's experts share the rank"
                ),
                "alpha": lora.alpha,
                "targets": lora.targets,
                "token_ids": Commented(
                    lora.token_ids or None, "the base model has never learned these"
                ),
                "token_deviation": lora.token_deviation or None,
            },
            "the base model is frozen; only low-rank adapters are trained",
        )
    if model.adapters:
        table["adapters_file"] = Commented(model.adapters_file, "local path; members download it")
        table["adapters"] = Commented(encode(model.adapters), "the run tunes these further")
    if model.lineage:
        table["lineage"] = Commented(encode(model.lineage), "for the model card")
    if mixture := model.mixture:
        keys: Table = {
            "experts": mixture.experts,
            "active": mixture.active,
            "parameters": mixture.parameters,
            "balance": Commented(mixture.balance or None, "keeps all experts in use"),
        }
        table["mixture"] = Commented(
            keys, f"a token passes through {model.active_parameters / 1e6:,.1f} million parameters"
        )
    origin = "fine-tuned from pretrained weights" if has_weights else "trained from scratch"
    return Commented(table, f"{model.parameters / 1e6:,.1f} million parameters; {origin}")
