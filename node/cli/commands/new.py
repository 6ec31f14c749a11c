"""`murmura new`."""

from __future__ import annotations

import hashlib
import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from murmura.node.cli.commands.plan import Bandwidth
from murmura.node.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.cli.options import (
    FiniteRange,
    LargeCount,
    MemorySizes,
    PeerIdType,
    dataset_options,
)
from murmura.node.create.own_data import EXPERT_RANK, OwnData
from murmura.protocols.ids import PeerID

if TYPE_CHECKING:
    from murmura.swarm.data.shards.survey import Located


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
    "--shards/--no-shards",
    default=None,
    help="Fetch Parquet or JSONL text during training."
    " [default: with --size, or from 32 MB for a --model without weights]",
)
@click.option(
    "--teach",
    type=click.Choice(["facts", "skill"]),
    help="Facts are memorized, so every row is trained on many times. A skill is validated on"
    " held-out rows. Requires --model. [default: facts for a small table of short questions]",
)
@click.option(
    "--validation",
    type=FiniteRange(0.0, 0.5),
    metavar="SHARE",
    help="Share of the data for validation, unless it has such a split. [default: 0.05; up to 0.1 for small datasets]",
)
@click.option(
    "--context",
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
    help="Length of the run as the estimated time on this machine's CPU. More nodes finish sooner.",
)
@click.option(
    "--passes",
    type=FiniteRange(0.0, 1e6, min_open=True),
    metavar="N",
    help="Length of the run in passes over the training data.",
)
@click.option(
    "--lr",
    type=FiniteRange(0.0, 10.0, min_open=True),
    metavar="RATE",
    help="Peak learning rate. [default: from the model's size and the run's length]",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 1 << 16),
    metavar="N",
    help="Sequences per step: of all nodes together, or with --own-data of each. [default: 4 to 16; more from scratch]",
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
    help="Model to fine-tune: a save_pretrained directory, a GGUF file or a Hugging Face Hub name.",
)
@click.option(
    "--size",
    type=LargeCount(),
    metavar="N",
    help="Pretrain a new Llama-style model with this many parameters, e.g. 150M. Requires --tokenizer.",
)
@click.option(
    "--tokenizer",
    metavar="NAME",
    help="Tokenizer for --size: a save_pretrained directory or a Hugging Face Hub model.",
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
    type=click.IntRange(1, 4096),
    default=None,
    metavar="RANK",
    help="Freeze the model and train LoRA adapters of this rank, e.g. 16. Requires --model.",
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
    "--memory",
    type=MemorySizes(),
    metavar="SIZE[,...]",
    help="Plan for machines with this much memory, e.g. 16GB. Several sizes create a pipeline with"
    " a stage for each. Requires --model or --size. [default: this machine's]",
)
@click.option(
    "--upload",
    type=Bandwidth(),
    help="Choose the outer method for this upload bandwidth, e.g. 5Mbit; see `murmura help methods`.",
)
@click.option(
    "--members",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Wait for N members before training. Otherwise a short run can end before they join.",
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
    "--mode",
    type=click.Choice(["collective", "gossip"]),
    help="How members average their models. Requires --own-data. [default: collective]",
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
def command(
    *,
    text: str,
    lora: int | None,
    guests: bool,
    owner: PeerID | None,
    no_owner: bool,
    **options: Any,
) -> None:
    """Print a run file for TEXT: a file, directory, glob or Hugging Face Hub dataset.

    By default the run trains a new model, sized for the text and this machine. With --model it
    fine-tunes a Hugging Face model, or trains it from scratch if it has no weights. A report on
    standard error lists the rows used, skipped and truncated, and shows one example.

    Save the output with `murmura new letters/ > run.toml`, or use `murmura run letters/` to
    generate the run file and start training in one step.
    """
    if options.pop("experts"):
        _check_experts(options)
        options |= {"own_data": True, "mode": "routed"}
        lora = lora or EXPERT_RANK
    _check_pretraining(options, lora)
    has_model = options["model"] or options["size"]
    if (options["stages"] or lora) and not has_model:
        raise click.UsageError(
            "--stages and --lora require --model; `murmura help run-file` shows how to write a pipeline for the built-in model"
        )
    if (options["memory"] or options["optimizer_bits"]) and not has_model:
        raise click.UsageError("--memory and --optimizer-bits require --model")
    if options["teach"] == "facts" and not options["model"]:
        raise click.UsageError("--teach facts requires --model")
    if options["base_bits"] and not lora:
        raise click.UsageError("--base-bits requires --lora")
    if (count := len(options["memory"] or ())) > 1:
        if options["stages"] not in (None, count):
            raise click.UsageError("--memory takes one size, or one for each of the --stages")
        options["stages"] = count
    if options["stages"] and (options["members"] or 0) % options["stages"]:
        raise click.UsageError("--members must be a multiple of --stages")
    given = {key: value for key, value in options.items() if value is not None}
    if len(given.keys() & {"tokens", "passes", "hours"}) > 1:
        raise click.UsageError("pass only one of --tokens, --passes and --hours")
    own = {key: given.pop(key) for key in ("mode", "fedprox") if key in given}
    if given.pop("own_data"):
        if options["stages"]:
            raise click.UsageError(
                "--own-data excludes pipelines, which send tokens to other members"
            )
        if options["teach"] == "facts" and options["validation"]:
            raise click.UsageError(
                "with --own-data, --teach facts holds out no rows: omit --validation"
            )
        if options["teach"] != "facts" and options["validation"] == 0:
            raise click.UsageError(
                "--own-data needs validation data, unless you pass --teach facts"
            )
        given["own"] = OwnData(members=given.pop("members", 0), **own)
    elif own:
        raise click.UsageError(f"--{min(own)} requires --own-data")
    security = _security(owner, no_owner=no_owner, guests=guests)
    click.echo(run_file_for(text, rank=lora or 0, **given) + security, nl=False)


def _check_experts(options: dict[str, Any]) -> None:
    if not options["model"]:
        raise click.UsageError("--experts requires --model")
    for key in ("mode", "fedprox", "members", "stages", "shards", "upload"):
        if options[key]:
            raise click.UsageError(f"experts are trained apart, so --experts excludes --{key}")


def _check_pretraining(options: dict[str, Any], lora: int | None) -> None:
    if bool(options["size"]) != bool(options["tokenizer"]):
        raise click.UsageError("--size and --tokenizer require each other")
    if options["size"] and (options["model"] or lora):
        raise click.UsageError("--size creates a new model, so it excludes --model and --lora")
    if options["shards"] and not (options["model"] or options["size"]):
        raise click.UsageError("--shards requires --size or --model")
    if options["shards"] and _needs_examples(options):
        raise click.UsageError(
            "--shards reads plain text that all members share, so it excludes --own-data, --teach"
            " and the columns of conversations"
        )


def _needs_examples(options: dict[str, Any]) -> bool:
    columns = (f"{role}_column" for role in ("prompt", "answer", "system", "messages"))
    return any(options.get(key) for key in ("own", "own_data", "teach", *columns))


def _security(owner: PeerID | None, *, no_owner: bool, guests: bool) -> str:
    """Return the table that names the run's owner. Raises NodeError."""
    from murmura.node.amendments.keys import default_key, security_table
    from murmura.node.errors import NodeError
    from murmura.node.host.config import load, settings_pinned
    from murmura.node.host.identity import Identity
    from murmura.node.host.node_user import node_user

    if owner and no_owner:
        raise click.UsageError("pass only one of --owner and --no-owner")
    paths = load({}).paths
    if os.geteuid() == 0 and (user := node_user(paths.state_dir)):
        with settings_pinned(None), user.acting():
            return _security(owner, no_owner=no_owner, guests=guests)
    try:
        key = "" if no_owner else owner or default_key(paths.state_dir).peer_id
    except NodeError as error:
        key = ""
        _say(f"Warning: nobody can amend this run, as it has no owner key ({error}); see --owner")
    if guests:
        paths.prepare()
    return security_table(key, guests and Identity.load_or_create(paths.identity).peer_id)


def model_on_disk(model: str) -> str:
    """Return a model's local path, downloading a Hugging Face Hub model first. Raises ConfigError."""
    from murmura.node.errors import ConfigError
    from murmura.swarm.data.errors import DataError
    from murmura.swarm.huggingface.hub import download, is_hub_name

    if not is_hub_name(model):
        return model
    click.echo(f"{model} is not a local directory; fetching it from the Hugging Face Hub", err=True)
    try:
        return str(download(model))
    except DataError as error:
        raise ConfigError(str(error)) from error


def kept_path(place: str, folder: Path, *, model: str = "") -> Path:
    pattern = str(Path(place).expanduser().absolute())
    named = pattern if not model else f"{pattern}\0{Path(model).expanduser().absolute()}"
    return folder / f"{hashlib.sha256(os.fsencode(named)).hexdigest()[:16]}.toml"


def kept_run_file(place: str, folder: Path, *, model: str = "") -> Path:
    """Return the text's run file, created once so that the same command resumes. Raises NodeError.

    Args:
      folder: the node's private directory for generated run files.
      model: the directory of the model to train, if any.
    """
    from murmura.node.amendments.keys import default_key, security_table
    from murmura.node.host.files import write_atomically
    from murmura.node.host.paths import make_private_dir

    kept = kept_path(place, folder, model=model)
    if kept.exists() and _is_current(kept):
        return kept
    text = run_file_for(place, model=model) + security_table(default_key(folder.parent).peer_id)
    if kept.exists():
        what = "text or model has" if model else "the text has"
        _say(f"{what} changed since the last start; starting a new run")
    make_private_dir(folder)
    write_atomically(kept, text.encode())
    return kept


def _is_current(run_file: Path) -> bool:
    """Check a run file's hashes with the readers of its own data kind. Raises NodeError."""
    from murmura.node.run.file import read_run_file
    from murmura.protocols.run import HuggingFaceSpec
    from murmura.swarm.data.errors import DataError
    from murmura.swarm.kinds.opening import text_mismatch
    from murmura.swarm.model_files.folder import check_files

    run = read_run_file(run_file, known=lambda _: True)
    if text_mismatch(run.data):
        return False
    try:
        if isinstance(run.model, HuggingFaceSpec):
            check_files(Path(run.model.folder), run.model.sha256, run.model.files)
    except DataError:
        return False
    return True


def data_on_disk(place: str, subset: str = "", split: str = "") -> str:
    """Return the location of the data, after fetching a Hugging Face Hub dataset. Raises ConfigError."""
    from murmura.node.errors import ConfigError
    from murmura.swarm.data.errors import DataError
    from murmura.swarm.data.examples.hub import locate

    try:
        return locate(place, subset=subset, split=split, say=_say)
    except DataError as error:
        raise ConfigError(str(error)) from error


def _corpus_at(
    place: str, model: str, options: dict[str, Any], *, shards: bool | None, is_sized: bool
) -> Located | None:
    """Return the shards to train on, or None to read the data whole. Raises ConfigError."""
    from murmura.node.create.corpus import LARGE_BYTES, find_corpus
    from murmura.node.errors import ConfigError
    from murmura.swarm.data.errors import DataError
    from murmura.swarm.model_files.folder import has_weights

    try:
        if shards is None and model and not _needs_examples(options):
            folder = Path(model).expanduser()
            if not folder.is_dir() or has_weights(folder, 2):
                return None
        elif not shards:
            return None
        subset = options.get("subset", "")
        least = 0 if is_sized else LARGE_BYTES
        return find_corpus(place, subset, required=bool(shards), bytes_min=least)
    except DataError as error:
        raise ConfigError(str(error)) from error


def run_file_for(
    place: str,
    *,
    name: str = "",
    model: str = "",
    size: int = 0,
    tokenizer: str = "",
    shards: bool | None = None,
    **options: Any,
) -> str:
    """Return the run file for the data at a place, and report on standard error. Raises ConfigError.

    Args:
      options: fields of `node.create.run_file.Choices`.
    """
    from murmura.node.create.byte_model import name_of
    from murmura.node.create.run_file import Choices, create_corpus_run_file, create_run_file
    from murmura.node.create.sized_model import create_model
    from murmura.node.errors import ConfigError

    if options.get("own"):  # members see the name, so it must not come from a path
        name = name or f"shared-{secrets.token_hex(3)}"
    name = name or name_of(str(Path(place).expanduser().absolute()))
    if size:
        shape = {key: options.get(key, 0) for key in ("context", "stages")}
        model = str(create_model(size, tokenizer, **shape))
    choices = Choices(name=name, model=model_on_disk(model), **options)
    if corpus := _corpus_at(place, choices.model, options, shards=shards, is_sized=bool(size)):
        if choices.split:
            raise ConfigError(
                "shards always come from the training split",
                "remove the split, or read the data whole with `murmura new PATH --no-shards`",
            )
        return create_corpus_run_file(corpus, choices, _say)
    # The path is absolute because a service runs in another working directory.
    pattern = Path(data_on_disk(place, choices.subset, choices.split)).expanduser().absolute()
    return create_run_file(str(pattern), choices, _say)


def _say(line: str) -> None:
    click.echo(line, err=True)
