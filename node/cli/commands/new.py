"""`murmura new`."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path

import click

from murmura.node.cli.options import text_options


@click.command()
@click.argument("text")
@click.option(
    "--name",
    default="",
    metavar="NAME",
    help="Name of the run. [default: the file or directory name]",
)
@text_options
@click.option(
    "--model",
    default="",
    metavar="MODEL",
    help="Model to fine-tune: a save_pretrained directory, a GGUF file or a Hugging Face Hub name.",
)
@click.option(
    "--stages",
    type=click.IntRange(1, 1024),
    default=None,
    metavar="N",
    help="Split the model into N pipeline stages, if it does not fit on one machine. Requires --model.",
)
@click.option(
    "--lora",
    type=click.IntRange(1, 4096),
    default=None,
    metavar="RANK",
    help="Freeze the model and train LoRA adapters of this rank, e.g. 16. Requires --model.",
)
@click.option(
    "--guests",
    is_flag=True,
    help="Restrict the run to an allowlist owned by this machine's node; see `murmura admit`.",
)
def command(
    *,
    text: str,
    name: str,
    encoding: str,
    column: str,
    model: str,
    stages: int | None,
    lora: int | None,
    guests: bool,
) -> None:
    """Print a run file for TEXT, which is a file, directory or glob.

    By default the run trains a new model, sized for the text and this machine. With --model it
    fine-tunes a Hugging Face model, or trains it from scratch if it has no weights.

    Save the output with `murmura new letters/ > run.toml`, or use `murmura run letters/` to
    generate the run file and start training in one step.
    """
    if (stages or lora) and not model:
        raise click.UsageError("--stages and --lora require --model")
    file = run_file_for(
        text,
        name=name,
        encoding=encoding,
        column=column,
        model=model,
        stages=stages or 0,
        rank=lora or 0,
    )
    click.echo(file + (_guest_list() if guests else ""), nl=False)


def _guest_list() -> str:
    """Return the table that makes this machine's node the run's owner. Raises NodeError."""
    from murmura.node.host.config import load
    from murmura.node.host.identity import Identity

    paths = load({}).paths
    paths.prepare()
    owner = Identity.load_or_create(paths.identity).peer_id
    return f'\n[security]\nowner = "{owner}"   # this machine\'s node; add peers to the allowlist with `murmura admit`\n'


def model_on_disk(model: str) -> str:
    """Return where the model is that somebody names, after fetching one of the Hugging Face hub. Raises ConfigError."""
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


def kept_run_file(place: str, folder: Path, *, model: str = "") -> Path:
    """Return the run file for the text at a place, made once: the same command goes on with the same run. Raises NodeError.

    Args:
      folder: where such files are kept; private to the node.
      model: a model folder, if that is to be trained.
    """
    from murmura.node.host.files import write_atomically
    from murmura.node.host.paths import make_private_dir

    pattern = str(Path(place).expanduser().absolute())
    named = pattern if not model else f"{pattern}\0{Path(model).expanduser().absolute()}"
    kept = folder / f"{hashlib.sha256(os.fsencode(named)).hexdigest()[:16]}.toml"
    text = run_file_for(place, model=model)
    if kept.exists():
        before = kept.read_text("utf-8")
        if _hashes_in(before) == _hashes_in(text):
            return kept
        what = "text or model has" if model else "the text has"
        click.echo(f"{what} changed since the last start; starting a new run", err=True)
    make_private_dir(folder)
    write_atomically(kept, text.encode())
    return kept


def _hashes_in(run_file: str) -> list[str]:
    """Return the data and model hashes without their comments, which vary between releases."""
    return re.findall(r'(?m)^sha256 = "(\w+)"', run_file)


def run_file_for(
    place: str,
    *,
    name: str = "",
    encoding: str = "",
    column: str = "",
    model: str = "",
    stages: int = 0,
    rank: int = 0,
) -> str:
    """Return the run file for the text at a place, and for a model folder if one is given. Raises ConfigError.

    Args:
      stages: that a pipeline cuts the model in; 0: each machine has the whole model.
      rank: of adapters; 0: the model itself is trained.
    """
    from murmura.node.cli.data_section import text_at
    from murmura.node.errors import ConfigError
    from murmura.node.host.container import cores_available
    from murmura.node.run.new import name_of, new_run
    from murmura.swarm.data.errors import DataError

    # A service has another working folder than the person who asks.
    pattern = str(Path(place).expanduser().absolute())
    name, cores = name or name_of(pattern), cores_available()
    if not model:
        text = text_at(pattern, encoding, column=column)
        return new_run(name, text.table, text.comments, text_bytes=text.bytes, cores=cores)
    from murmura.node.run.new_tuned import new_tuned_run
    from murmura.swarm.huggingface.chat import turns_of
    from murmura.swarm.huggingface.cutting import check_cut
    from murmura.swarm.huggingface.folder import GGUF_SUFFIX
    from murmura.swarm.huggingface.opening import describe

    try:
        folder = Path(model_on_disk(model)).expanduser().absolute()
        if folder.suffix == GGUF_SUFFIX:
            from murmura.swarm.huggingface.gguf import unpack_gguf

            folder = unpack_gguf(folder)
        spec, has_weights = describe(folder, tied=False if stages else None, rank=rank)
        if stages:
            check_cut(folder)
    except DataError as error:
        raise ConfigError(str(error)) from error
    if rank and not has_weights:
        raise ConfigError(f"{folder} has no weights; LoRA needs a pretrained model")
    text = text_at(pattern, encoding, column=column, turns=lambda: turns_of(folder))
    return new_tuned_run(
        *(name, text.table, text.comments, spec),
        has_weights=has_weights,
        stages=stages,
        text_bytes=text.bytes,
        cores=cores,
    )
