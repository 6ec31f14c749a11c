"""`murmura new`."""

from __future__ import annotations

from typing import Any

import click

from murmura.node.commands.cli.card_name import CardName
from murmura.node.commands.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.commands.cli.options import (
    Bandwidth,
    FiniteRange,
    LargeCount,
    MemorySize,
    MemorySizes,
    PeerIdType,
    Speeds,
    announce,
    confirming,
    dataset_options,
)
from murmura.node.commands.create.choices import DEFAULT_TOKENIZER, NEW_TOKENIZER, Choices
from murmura.node.commands.create.conflicts import ConflictError
from murmura.node.commands.create.hub import say_on_stderr
from murmura.protocols.run.traits import Feature, modes_with
from murmura.swarm.runtime.planning.tables import MEMBERS_MAX


@click.command(cls=GroupedCommand)
@click.argument("text")
@click.option(
    "--name",
    cls=GroupedOption,
    heading="Name and data",
    default="",
    metavar="NAME",
    help="Name of the run. [default: the file or directory name]",
)
@dataset_options
@click.option(
    "--partial-data",
    is_flag=True,
    help="Train on the usable rows without asking, even if most of the data is left out.",
)
@click.option(
    "--shards/--no-shards",
    default=None,
    help="Fetch Parquet, Arrow or JSON text during training."
    " [default: with --size, or from 32 MB for a --model without weights]",
)
@click.option(
    "--teach",
    type=click.Choice(["facts", "skill", "preferences"]),
    help="Facts are memorized, so every row is trained on many times. A skill is validated on"
    " held-out rows. Preferences are pairs of a chosen and a rejected answer, learned with DPO."
    " Requires --model. [default: from the data]",
)
@click.option(
    "--rehearse/--no-rehearse",
    default=None,
    help="Preserve the model's other answers, by holding it to its earlier predictions on generic"
    " conversations. Training takes longer. [default: for facts]",
)
@click.option(
    "--validation",
    type=FiniteRange(0.0, 0.5),
    metavar="SHARE",
    help="Share of the data for validation, unless it has such a split. [default: 0.05; up to 0.2 for small datasets]",
)
@click.option(
    "--context",
    "--max-length",
    type=click.IntRange(8, 1 << 20),
    metavar="N",
    help="Maximum sequence length. [default: 4096 tokens for conversations, 512 for text; 128 bytes without --model]",
)
@click.option(
    "--tokens",
    cls=GroupedOption,
    heading="Length and rate",
    type=LargeCount(),
    metavar="N",
    help="Length of the run in tokens, e.g. 50M.",
)
@click.option(
    "--hours",
    type=FiniteRange(0.0, 1e5, min_open=True),
    metavar="N",
    help="Length of the run as its time on a machine like this one, or on one of --gpu or --tflops. More nodes finish sooner."
    " A pipeline's time includes its transfers.",
)
@click.option(
    "--passes",
    "--epochs",
    type=FiniteRange(0.0, 1e6, min_open=True),
    metavar="N",
    help="Length of the run in passes over the training data.",
)
@click.option(
    "--lr",
    "--learning-rate",
    type=FiniteRange(0.0, 10.0, min_open=True),
    metavar="RATE",
    help="Peak learning rate: AdamW's for fine-tuning, and usually Muon's, which is far higher, for a"
    " new model. [default: from the model's size and the run's length]",
)
@click.option(
    "--batch",
    "--batch-size",
    type=click.IntRange(1, 1 << 16),
    metavar="N",
    help="Sequences per step: of all nodes together, or with --own-data of each. [default: 4 to 16; more from scratch and in long runs]",
)
@click.option(
    "--chat-template/--no-chat-template",
    cls=GroupedOption,
    heading="Model and machines",
    default=True,
    help="Format conversations with the model's chat template. Without it, each answer directly"
    " continues its prompt, as in code completion. [default: on]",
)
@click.option(
    "--model",
    default="",
    metavar="MODEL",
    help="Model to fine-tune: a Hugging Face Hub name, a save_pretrained directory, a GGUF file,"
    " a directory of LoRA adapters, or the name of a stored run.",
)
@click.option(
    "--size",
    type=LargeCount(),
    metavar="N",
    help="Pretrain a new Llama-style model with this many parameters, e.g. 150M.",
)
@click.option(
    "--moe",
    type=click.IntRange(4, 256),
    metavar="N",
    help="Make the model of --size a mixture (qwen3_moe) with N experts per layer, e.g. 16."
    " The size includes all experts. With --mode moe, it also applies to the built-in model.",
)
@click.option(
    "--tokenizer",
    metavar="NAME",
    help="Tokenizer for --size: a save_pretrained directory, a Hugging Face Hub model, or"
    f" `{NEW_TOKENIZER}` to train one on the data. [default: {DEFAULT_TOKENIZER};"
    f" `{NEW_TOKENIZER}` if its embedding would be most of the model]",
)
@click.option(
    "--mode",
    type=click.Choice(sorted(modes_with(Feature.NEW, Feature.SHARED_MODEL))),
    help="How the nodes work together; `murmura plan` compares the modes. [default: collective, or pipeline with --stages]",
)
@click.option(
    "--stages",
    type=click.IntRange(1, 1024),
    default=None,
    metavar="N",
    help="Split the model into N pipeline stages, if it does not fit on one machine. Requires --model or --size.",
)
@click.option(
    "--lora",
    "--lora-rank",
    "rank",
    type=click.IntRange(1, 4096),
    default=None,
    metavar="RANK",
    help="Freeze the model and train LoRA adapters of this rank, e.g. 16. The result is the"
    " adapters. Requires --model. [default: 16 for a split model, and where adapters learn as well or nothing else fits]",
)
@click.option(
    "--all-weights",
    is_flag=True,
    help="Train all weights, and never adapters. This takes far more memory, disk and traffic.",
)
@click.option(
    "--base-bits",
    type=click.Choice([4, 8, 16, 32]),
    help="Bits per frozen weight; 4 is QLoRA. Requires --lora. [default: the model's own, or fewer to fit]",
)
@click.option(
    "--optimizer-bits",
    type=click.Choice([8, 32]),
    help="Bits per value of the optimizer state. Requires --model or --size. [default: 32, or 8 to fit]",
)
@click.option(
    "--expert-bits",
    type=click.Choice([16, 32]),
    help="Bits per weight of the experts of a mixture that is trained from scratch. 16 takes a"
    " third of their memory, and more disk. [default: 32, or 16 to fit]",
)
@click.option(
    "--gpu",
    type=CardName(),
    help="Plan for members with this card, e.g. T4, 3060 or 4090. [default: this machine's]",
)
@click.option(
    "--gpu-memory",
    type=MemorySize(),
    metavar="SIZE",
    help="Plan for GPUs of this size, e.g. 12GB. Requires --model or --size. [default: the whole card]",
)
@click.option(
    "--memory",
    type=MemorySizes(),
    metavar="SIZE[,...]",
    help="Plan for machines with this much memory, e.g. 16GB; with --gpu or --gpu-memory, that of"
    " the host. Several sizes create a pipeline with"
    " a stage for each. Requires --model or --size. [default: this machine's]",
)
@click.option(
    "--tflops",
    type=Speeds(),
    metavar="N[,...]",
    help="Sustained TFLOP/s of each member, e.g. 30. Several speeds, in the order of --memory, create"
    " a pipeline in which faster machines get more layers.",
)
@click.option(
    "--upload",
    type=Bandwidth(),
    help="Upload bandwidth per member, e.g. 5Mbit. Chooses the compression of"
    " activations, the interval of gossip, or the outer method; see `murmura help methods`. Warns if"
    " another mode would be several times as fast.",
)
@click.option(
    "--members",
    type=click.IntRange(1, MEMBERS_MAX),
    metavar="N",
    help="Wait for N members before training. Otherwise a short run can end before they join.",
)
@click.option(
    "--expect",
    type=click.IntRange(2, 1024),
    metavar="N",
    help="Size the run for N members, without waiting for them; see `murmura help scaling`."
    " [default: --members]",
)
@click.option(
    "--failover",
    type=FiniteRange(1.0, 1e5),
    metavar="MINUTES",
    help="If a run loses the members that it depends on, continue from the newest copies after"
    " this time, without `murmura resume --force`. Meant for spot machines.",
)
@click.option(
    "--no-copies",
    is_flag=True,
    help="For a split model: keep no copies of the stages, and do not audit them. Losing a stage's"
    " only host then loses the model.",
)
@click.option(
    "--own-data",
    cls=GroupedOption,
    heading="Each member's own data",
    is_flag=True,
    help="Each member trains on its own data, which stays on its machine; see `murmura help own-data`.",
)
@click.option(
    "--experts",
    is_flag=True,
    help="Each member trains a LoRA expert on its own data, at any time, and a router picks one per"
    " prompt. Better than --own-data if subjects differ; see `murmura help experts`. Requires --model.",
)
@click.option(
    "--fedprox",
    type=FiniteRange(0.0, 1e6),
    metavar="MU",
    help="Pull each member toward the shared model, e.g. 0.01. Requires --own-data.",
)
@click.option(
    "--guests",
    cls=GroupedOption,
    heading="Access",
    is_flag=True,
    help="Restrict the run to an allowlist owned by this machine's node; see `murmura admit`.",
)
@click.option(
    "--owner",
    type=PeerIdType(),
    help="Key that may amend the run. [default: this machine's; see `murmura owner`]",
)
@click.option("--no-owner", is_flag=True, help="Create a run that nobody can amend.")
@click.option(
    "--state-dir",
    metavar="DIR",
    help="The node's state directory, as passed to `murmura run`. It holds the owner key, and the"
    " files that are created for the run.",
)
def command(*, text: str, **options: Any) -> None:
    """Print a run file for TEXT: a file, directory, glob or Hugging Face Hub dataset.

    By default the run trains a new model, sized for the text and this machine. With --model it
    fine-tunes a Hugging Face model, or trains it from scratch if it has no weights. A report on
    standard error lists the rows used, skipped and truncated, and shows one example.

    Save the output with `murmura new letters/ > run.toml`, or use `murmura run letters/` to
    generate the run file and start training in one step.
    """
    given = {name: value for name, value in options.items() if value is not None}
    announce("Reading the data")
    try:
        click.echo(run_file_for(text, confirm=confirming(), **given), nl=False)
    except ConflictError as error:
        raise click.UsageError(error.reason) from error


def run_file_for(place: str, **options: Any) -> str:
    """Return the run file for the data at a place, and report on standard error. Raises NodeError.

    Args:
      options: fields of `Choices`.
    """
    from murmura.node.commands.create.run_file import create_run_file  # too slow to load for --help

    return create_run_file(place, Choices(**options), say_on_stderr)
