"""Open the model to evaluate, and find its run, its base model and its chat format. Loads torch."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

from murmura.node.commands.evaluation.rows import Tokenizing
from murmura.node.commands.evaluation.staged_model import StagedModel
from murmura.node.commands.results.model_file import target_of
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.stored_run import stored_run
from murmura.node.stored.moved_files import follow_moves
from murmura.protocols.ids import RunID
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.derive import derive_format
from murmura.swarm.inputs.data.chat.plain import plain_template_for
from murmura.swarm.inputs.data.chat.probes import TOOL_CALL
from murmura.swarm.inputs.data.corpus.encoding import ByteEncoder, TokenEncoder
from murmura.swarm.inputs.data.corpus.survey import DEFAULT_LIMITS
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import ADAPTER_CONFIG, adapted
from murmura.swarm.inputs.huggingface.causal_lm import WHOLE, CausalLm
from murmura.swarm.inputs.huggingface.initial_adapters import read_initial
from murmura.swarm.inputs.huggingface.loading import ModelTooLargeError
from murmura.swarm.inputs.huggingface.opening import stage_outline
from murmura.swarm.inputs.huggingface.stopping import answer_ends
from murmura.swarm.inputs.huggingface.text_model import TokenTextModel, open_folder
from murmura.swarm.inputs.inference.text_model import TextModel
from murmura.swarm.inputs.model_files.folder import check_files, read_about, weight_files
from murmura.swarm.inputs.tokenizers.loading import Vocabulary, load_tokenizer
from murmura.swarm.results.export.single_file import read_export

log = logging.getLogger(__name__)

Model: TypeAlias = TextModel | TokenTextModel
AnyModel: TypeAlias = Model | StagedModel
_Tokenized = TypeVar("_Tokenized", TokenTextModel, StagedModel)


def run_of(export: Path, paths: Paths) -> RunSpec | None:
    """Return the run that an opened export comes from, if this node has it. Raises NodeError."""
    if export.is_dir():
        about = read_about(export)
    else:
        about, _ = read_export(export)
    try:
        run_id = RunID.from_text(str(about.get("run_id")))
    except ValueError:
        return None
    follow_moves(paths, run_id)
    return stored_run(paths, run_id)


def base_of(export: Path, model: Model, run: RunSpec | None) -> Path | None:
    """Return the base model's directory, if this machine has it."""
    if (export / ADAPTER_CONFIG).is_file():
        return model.folder
    if run is not None and (base := run.model.directory):
        with suppress(DataError, OSError):
            if weight_files(folder := Path(base.folder), base.files):
                check_files(folder, base.sha256, base.files)
                return folder
    return None


def open_base(
    folder: Path, stops: tuple[int, ...], device: str = "cpu", bits: int = 32
) -> TokenTextModel:
    """Open the model before tuning. It stops where the tuned one does. Raises DataError, DeviceError.

    Args:
      bits: those of the tuned model's base, which are used if the published weights do not fit.
    """
    target = target_of(device)
    try:
        model = open_folder(folder, target=replace(target, is_strict=bits < 32))
    except ModelTooLargeError:
        model = open_folder(folder, target=target, bits=bits)
        log.warning("the model before tuning is rounded to %d bits, so that it fits", bits)
    return replace(model, stops=(*model.stops, *stops))


def open_reference(
    run: RunSpec, folder: Path, stops: tuple[int, ...], device: str
) -> TokenTextModel:
    """Like `open_base`, exactly as a run of adapters began: with its rounding and its adapters."""
    spec = run.model.require(HuggingFaceSpec).located_at(str(folder))
    model = open_folder(folder, target=target_of(device), bits=spec.base_bits)
    if spec.lora and spec.adapters:
        initial = read_initial(spec, stage_outline(spec, WHOLE).network)
        module = CausalLm(adapted(model.module.network, spec.lora, initial))
        model = replace(model, module=module.eval())
    return replace(model, stops=(*model.stops, *stops))


def with_chat_format(model: _Tokenized, *, trusted: bool) -> _Tokenized:
    """Give a model that has no format from a run the one that `murmura new` would choose.

    Args:
      trusted: its own chat template may be executed. If it must be and may not, it gets no format.
    """
    assert model.folder is not None
    tokenizer: Any = load_tokenizer(model.folder)
    if model.chat is not None or (tokenizer.chat_template and not trusted):
        return model
    chat: ChatFormat | None = None
    for conversations in ([TOOL_CALL], []):
        with suppress(DataError):
            tokenizer.chat_template = tokenizer.chat_template or plain_template_for(
                tokenizer, labels=True
            )
            chat = chat or derive_format(tokenizer, conversations)
    return replace(model, chat=chat, stops=(*model.stops, *answer_ends(tokenizer, chat)))


def tokenizing_of(model: AnyModel, run: RunSpec | None) -> Tokenizing:
    """Documents are split as in the run, so that its pieces are recognized. Raises DataError."""
    if model.folder is None:
        size = model.context
        return Tokenizing(
            encoder=ByteEncoder(), chat=None, conversation_tokens=size, text_tokens=size
        )
    tokens = Vocabulary(str(model.folder), model.language_model().vocabulary)
    trained = run.model.context if run and run.model.has_tokenizer else 0
    return Tokenizing(
        encoder=TokenEncoder(tokens, load_tokenizer(model.folder), model.chat),
        chat=model.chat,
        conversation_tokens=min(model.context, max(trained, DEFAULT_LIMITS.conversation)),
        text_tokens=min(model.context, trained or DEFAULT_LIMITS.text),
    )
