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
@click.option("--name", default="", help="Of the run; by default that of the folder or file.")
@text_options
@click.option(
    "--model",
    default="",
    metavar="MODEL",
    help="A folder, as save_pretrained wrote it, a GGUF file, or a name on the Hugging Face hub.",
)
@click.option(
    "--stages",
    type=click.IntRange(1, 1024),
    default=None,
    help="With --model: cut it in so many, for machines that cannot hold it whole.",
)
@click.option(
    "--lora",
    type=click.IntRange(1, 4096),
    default=None,
    metavar="RANK",
    help="With --model: leave it as it is, and train small adapters of this rank beside it, 16 say.",
)
@click.option(
    "--guests",
    is_flag=True,
    help="Only those may take part whom this machine's node lets in: see `murmura admit`.",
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
    """Write a run file for TEXT, a file, a folder or a glob: `murmura new letters/ > run.toml`.

    The model is as large as the text and this machine are good for. With --model it is a Hugging Face model that goes on
    learning; without weights in its folder it begins anew. `murmura run letters/` does this and starts.
    """
    if (stages or lora) and not model:
        raise click.UsageError("--stages and --lora are for the model that --model names")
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
    return f'\n[security]\nowner = "{owner}"   # this machine\'s node: `murmura admit` lets others in\n'


def model_on_disk(model: str) -> str:
    """Return where the model is that somebody names, after fetching one of the Hugging Face hub. Raises ConfigError."""
    from murmura.node.errors import ConfigError
    from murmura.swarm.data.errors import DataError
    from murmura.swarm.huggingface.hub import download, is_hub_name

    if not is_hub_name(model):
        return model
    click.echo(f"{model} is no folder here: asking the Hugging Face hub for it", err=True)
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
        click.echo(f"{what} changed since the last time: a new run begins", err=True)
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
        raise ConfigError(f"{folder} has no weights, and adapters alone make no model")
    text = text_at(pattern, encoding, column=column, turns=lambda: turns_of(folder))
    return new_tuned_run(
        *(name, text.table, text.comments, spec),
        has_weights=has_weights,
        stages=stages,
        text_bytes=text.bytes,
        cores=cores,
    )
