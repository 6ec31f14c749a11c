"""Create the run file for a dataset and, optionally, a Hugging Face model."""

from __future__ import annotations

import dataclasses
import functools
import math
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

from murmura.node.create.byte_model import CONTEXT, MUON_PASSES, PASSES, new_run
from murmura.node.create.corpus import shards_table
from murmura.node.create.data_summary import summary_of
from murmura.node.create.fine_tuning import TUNING_PASSES, new_tuned_run, samples_min
from murmura.node.create.fitting import Fitter, Setup
from murmura.node.create.length import AUTOMATIC, Amount, Length, describe_passes
from murmura.node.create.method import with_method
from murmura.node.create.options import Overrides
from murmura.node.create.own_data import OwnData
from murmura.node.create.pretraining import length_warnings, new_pretraining_run
from murmura.node.create.scaling_rules import context_for
from murmura.node.errors import ConfigError
from murmura.node.host.config import load
from murmura.node.host.container import cores_available
from murmura.node.run.file import run_from_plain
from murmura.node.run.forecast import Machine, usable_machine
from murmura.protocols.run import ExamplesSpec, HuggingFaceSpec, RunSpec
from murmura.protocols.run.data import LocalFiles
from murmura.protocols.run.spec import RUN_BYTES_MAX
from murmura.protocols.run.training import Goal
from murmura.protocols.schema import SchemaError, decode, default_of, encode
from murmura.swarm.data.corpus.survey import (
    DEFAULT_LIMITS,
    Limits,
    Survey,
    format_for_members,
    survey,
)
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.report import Report
from murmura.swarm.data.shards.survey import Located
from murmura.swarm.files.weights import weights_digest
from murmura.swarm.huggingface.stopping import answer_ends
from murmura.swarm.model_files.folder import GGUF_SUFFIX, end_tokens, weight_files

_GOALS: Final = {
    "facts": "Teaching facts ({how}): rows are repeated until the model knows them. If it should"
    " learn to handle new inputs instead, use `murmura new PATH --teach skill`",
    "skill": "Teaching a skill ({how}): the model should learn to handle new inputs. If it should"
    " memorize every row instead, use `murmura new PATH --teach facts`",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Choices:
    """The options of `murmura new`. Zero and empty values are chosen automatically."""

    name: str
    model: str = ""
    """A local directory or GGUF file."""
    stages: int = 0
    rank: int = 0
    base_bits: Literal[4, 8, 16, 32] | None = None
    optimizer_bits: Literal[8, 32] | None = None
    memory: tuple[int, ...] = ()
    """Bytes of the machines to plan for: one per stage, or one for all."""
    context: int = 0
    tokens: int = 0
    passes: float = 0.0
    hours: float = 0.0
    validation: float | None = None
    chat_template: bool = True
    encoding: str = ""
    subset: str = ""
    split: str = ""
    column: str = ""
    prompt_column: tuple[str, ...] = ()
    answer_column: str = ""
    system_column: str = ""
    messages_column: str = ""
    own: OwnData | None = None
    upload: float = 0.0
    """Upload bandwidth per member, in bytes per second."""
    teach: Goal | None = None
    lr: float = 0.0
    batch: int = 0
    members: int = 0
    """The member count, for a run on shared data."""

    @property
    def overrides(self) -> Overrides:
        return Overrides(lr=self.lr, batch=self.batch, members=self.members)

    @property
    def length(self) -> Length:
        return Length(tokens=self.tokens, passes=self.passes, hours=self.hours)


def create_run_file(pattern: str, choices: Choices, say: Callable[[str], None]) -> str:
    """Return a run file that is known to train, and `say` what it trains on. Raises ConfigError."""
    _check_upload(choices)
    options = _data_options(pattern, choices)
    report = Report()
    try:
        model, has_weights, limits = _open_model(choices)
        found = survey(
            options,
            model,
            limits,
            report,
            held_out=choices.validation,
            chat_template=choices.chat_template,
            teach=choices.teach or (None if has_weights and not choices.validation else "skill"),
        )
    except DataError as error:
        raise ConfigError(str(error)) from error
    except OSError as error:
        raise ConfigError(
            f"cannot prepare the data: {error.strerror or error}",
            "point TMPDIR at a directory with room for three times the text",
        ) from error
    for line in (*report.lines(), *summary_of(found)):
        say(line)
    table = _without_defaults(found.data)
    if choices.own:
        table = _own_table(
            found, choices, choices.passes or _passes_max(found, choices, has_weights)
        )
        found = dataclasses.replace(found, context=_context_for_members(found, limits))
    if model is None:
        text = _write(found, table, choices)
    else:
        amount = Amount(
            context=found.context,
            sequences=len(found.corpus.training),
            tokens=found.data.training_tokens,
            validation_sequences=len(found.corpus.validation),
            teach=found.teach,
            is_plain_text=found.data.chat is None,
        )
        text = _write_tuned(amount, table, model, has_weights, choices, say)
    run = run_from_plain(tomllib.loads(text), source="the new run")
    if choices.upload:
        tokens = found.data.training_tokens / found.data.training_sequences
        text = with_method(
            text, run, choices.upload, cores=cores_available(), sample_tokens=tokens, say=say
        )
    if len(run.canonical_bytes()) > RUN_BYTES_MAX:
        raise ConfigError(f"the model's chat format does not fit in a run of {RUN_BYTES_MAX} bytes")
    passes = run.training.steps * run.training.batch / found.data.training_sequences
    passes = min(passes, table.get("passes_max", passes))
    for line in choices.own.advice(pretrained=has_weights) if choices.own else ():
        say(line)
    if choices.teach or (has_weights and found.data.chat is not None):
        say(_GOALS[found.teach].format(how="chosen" if choices.teach else "assumed"))
    say(describe_passes(passes))
    if isinstance(run.model, HuggingFaceSpec) and (
        warning := _warning(found, run.model, has_weights)
    ):
        say(f"Warning: {warning}")
    if model is not None and not (has_weights or choices.own):
        _warn_of_length(run, say)
    return text


def create_corpus_run_file(corpus: Located, choices: Choices, say: Callable[[str], None]) -> str:
    """Like `create_run_file`, for a Hugging Face model on a sharded corpus. Raises NodeError."""
    _check_upload(choices)
    try:
        model, has_weights, limits = _open_model(choices)
        assert model is not None
        context = limits.text
        if not (has_weights or choices.context):
            context = min(limits.conversation, context_for(model.parameters))
        data = shards_table(
            corpus,
            model,
            say,
            context=context,
            held_out=choices.validation,
            column=_data_options("", choices).column,
            subset=choices.subset,
        )
    except DataError as error:
        raise ConfigError(str(error)) from error
    except OSError as error:
        raise ConfigError(
            f"cannot read a sample: {error.strerror or error}",
            "point TMPDIR at a directory with room for a shard and its text",
        ) from error
    amount = Amount(
        context=context,
        sequences=data.training_tokens // context,
        tokens=data.training_tokens,
        validation_sequences=data.held_out_sequences,
    )
    text = _write_tuned(amount, _without_defaults(data), model, has_weights, choices, say)
    run = run_from_plain(tomllib.loads(text), source="the new run")
    if choices.upload:
        text = with_method(
            text, run, choices.upload, cores=cores_available(), sample_tokens=context, say=say
        )
    say(describe_passes(run.training.steps * run.training.batch / amount.sequences))
    if not has_weights:
        _warn_of_length(run, say)
    return text


def _check_upload(choices: Choices) -> None:
    if choices.upload and (choices.stages or choices.own):
        raise ConfigError(
            "an upload bandwidth chooses a method only without pipelines and own data"
        )


def _warn_of_length(run: RunSpec, say: Callable[[str], None]) -> None:
    for warning in length_warnings(run, cores_available()):
        say(f"Warning: {warning}")


def _passes_max(found: Survey, choices: Choices, has_weights: bool) -> int:
    """Return the default limit on a member's passes. It never shortens the founder's default run."""
    if found.tokenizer is None:
        return MUON_PASSES
    usual = TUNING_PASSES if has_weights else PASSES
    sequences = len(found.corpus.training)
    if choices.length != AUTOMATIC and found.teach == "skill":
        return usual
    return max(usual, math.ceil(samples_min(sequences, found.teach) / sequences))


def _own_table(found: Survey, choices: Choices, passes: float) -> dict[str, Any]:
    """Return a `[data]` table whose shared keys do not identify the founder's data."""
    assert choices.own is not None
    data = found.data
    local = {
        key: value for key, value in _without_defaults(data).items() if key in LocalFiles.LOCAL
    }
    optional = {
        "held_out": choices.validation,
        "fedprox": choices.own.fedprox,
        "sequence_tokens": not found.corpus.is_bytes
        and round(data.training_tokens / data.training_sequences),
        "chat": _without_defaults(format_for_members(found)),
    }
    return {"kind": "own", **local, "passes_max": passes} | {k: v for k, v in optional.items() if v}


def _context_for_members(found: Survey, limits: Limits) -> int:
    """Leave room for longer examples than the founder's."""
    if found.data.chat is None:
        return limits.text
    return min(limits.conversation, max(limits.text, 2 << found.context.bit_length()))


def _warning(found: Survey, model: HuggingFaceSpec, has_weights: bool) -> str:
    if not has_weights:
        return f"{model.folder} has no weights, so the model is trained from scratch"
    ends = answer_ends(found.tokenizer, found.data.chat)
    if model.lora and ends and not set(ends) & set(end_tokens(Path(model.folder))):
        return (
            "this model does not yet stop at its template's end-of-turn token, and with a frozen"
            ' output layer it may not learn to: add "lm_head" to model.lora.targets, or tune the'
            " model's instruct version. Export it with `murmura export PATH --merged`, because peft"
            " takes the stop tokens of an adapter from its base model"
        )
    return ""


def _data_options(pattern: str, choices: Choices) -> ExamplesSpec:
    roles = ("prompt", "answer", "system", "messages")
    table = {
        "kind": "examples",
        "pattern": pattern,
        "sha256": "0" * 64,
        "encoding": choices.encoding,
        "subset": choices.subset,
        "train_split": choices.split,
        "column": choices.column,
        "columns": {role: getattr(choices, f"{role}_column") for role in roles},
    }
    try:
        return decode(ExamplesSpec, table)
    except SchemaError as error:
        name = f"data.{error.path}" if "." in error.path else f"--{error.path}"
        raise ConfigError(f"{name}: {error.problem}") from error


def _open_model(choices: Choices) -> tuple[HuggingFaceSpec | None, bool, Limits]:
    """Return the model, whether it has weights, and the longest sequences. Raises DataError."""
    if not choices.model:
        return None, False, Limits(conversation=0, text=choices.context or CONTEXT)
    # These load torch.
    from murmura.swarm.huggingface.cutting import check_cut
    from murmura.swarm.huggingface.gguf import unpack_gguf
    from murmura.swarm.huggingface.loss import check_loss_in_pipeline
    from murmura.swarm.huggingface.opening import describe
    from murmura.swarm.model_files.config import open_config

    folder = Path(choices.model).expanduser().absolute()
    if folder.suffix == GGUF_SUFFIX:
        folder = unpack_gguf(folder)
    tied = False if choices.stages else None
    model, has_weights = describe(folder, tied=tied, rank=choices.rank, files=2)
    config = open_config(folder)
    if choices.stages:
        check_loss_in_pipeline(config)
        check_cut(folder)
    if choices.rank and not has_weights:
        raise DataError(f"{folder} has no weights; LoRA needs a pretrained model")
    positions = int(getattr(config, "max_position_embeddings", None) or 1 << 20)
    if choices.context > positions:
        raise DataError(f"a context of {choices.context} exceeds the model's {positions} positions")
    limits = Limits(
        conversation=choices.context or min(positions, DEFAULT_LIMITS.conversation),
        text=choices.context or min(positions, DEFAULT_LIMITS.text),
    )
    return model, has_weights, limits


def _write_tuned(
    amount: Amount,
    table: dict[str, Any],
    model: HuggingFaceSpec,
    has_weights: bool,
    choices: Choices,
    say: Callable[[str], None],
) -> str:
    """Return the run file with the best setup that fits in memory. Raises ConfigError."""
    from murmura.swarm.export.huggingface.precision import stored_dtype
    from murmura.swarm.huggingface.opening import describe
    from murmura.swarm.huggingface.quantization import bitsandbytes

    folder = Path(model.folder)

    @functools.cache
    def described(rank: int, in_stages: bool) -> HuggingFaceSpec:
        spec, _ = describe(folder, tied=False if in_stages else None, rank=rank, files=2)
        is_narrow = rank and stored_dtype(weight_files(folder)) != "float32"
        return dataclasses.replace(spec, context=amount.context, base_bits=16 if is_narrow else 32)

    def write(setup: Setup, weights_sha256: str = "") -> str:
        spec = described(setup.rank, setup.stages > 0)
        if amount.is_plain_text and not (has_weights or choices.own or choices.teach == "facts"):
            return new_pretraining_run(
                choices.name,
                table,
                spec,
                amount,
                setup,
                cores=cores_available(),
                length=choices.length,
                chosen=choices.overrides,
            )
        return new_tuned_run(
            choices.name,
            table,
            (),
            dataclasses.replace(spec, base_bits=setup.base_bits or spec.base_bits),
            has_weights=has_weights,
            cores=cores_available(),
            stages=setup.stages,
            sequences=amount.sequences,
            tokens=amount.tokens,
            validation_sequences=amount.validation_sequences,
            length=choices.length,
            optimizer_bits=setup.optimizer_bits or 32,
            layers=setup.layers,
            weights_sha256=weights_sha256,
            own=choices.own,
            teach=amount.teach,
            chosen=choices.overrides,
        )

    def run_of(setup: Setup) -> RunSpec:
        return run_from_plain(tomllib.loads(write(setup)), source="the new run")

    machines = list(map(Machine, choices.memory)) or [usable_machine(load({}).config)]
    wanted = Setup(
        rank=choices.rank,
        base_bits=choices.base_bits,
        optimizer_bits=choices.optimizer_bits,
        stages=choices.stages,
    )
    try:
        fitter = Fitter(run_of, machines, has_weights, may_split=not choices.own)
        setup = fitter.choose(wanted, say)
        if setup.base_bits == 4:
            bitsandbytes()
        if setup.stages > 1 and choices.members < 2 * setup.stages:
            say(
                "Warning: with one machine per stage, the run stops while any machine is away, and"
                f" losing one machine loses the model. Use {2 * setup.stages} machines, or keep a"
                " copy with `murmura export PATH`"
            )
        is_split = setup.stages and has_weights
        return write(setup, weights_digest(folder, model.files) if is_split else "")
    except DataError as error:
        raise ConfigError(str(error)) from error


def _write(found: Survey, table: dict[str, Any], choices: Choices) -> str:
    corpus = found.corpus
    tokens = found.data.training_tokens
    if tokens <= found.context:
        raise ConfigError(
            f"{tokens} bytes of text are too few: a model needs more than {found.context}"
        )
    return new_run(
        choices.name,
        table,
        (),
        text_bytes=tokens,
        cores=cores_available(),
        context=found.context,
        validation_sequences=-(-int(corpus.validation["length"].sum()) // found.context),
        length=choices.length,
        own=choices.own,
        chosen=choices.overrides,
    )


def _without_defaults(table: Any) -> Any:
    if not dataclasses.is_dataclass(table):
        return encode(table)
    return {
        item.name: _without_defaults(getattr(table, item.name))
        for item in dataclasses.fields(table)
        if getattr(table, item.name) != default_of(item)
    }
