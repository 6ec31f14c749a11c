"""Write a GGUF file one tensor at a time. Adapters are merged on the way."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.hub import name_of
from murmura.swarm.inputs.huggingface.language_model import processors_of, renderer_of, sampling_of
from murmura.swarm.inputs.huggingface.markup import shown_tokens
from murmura.swarm.inputs.huggingface.stopping import answer_ends
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import end_tokens, folder_of
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer, open_tokenizer, start_tokens
from murmura.swarm.results.export.gguf.architecture import Architecture
from murmura.swarm.results.export.gguf.modelfile import modelfile_of
from murmura.swarm.results.export.gguf.vocabulary import add_special_tokens, add_vocabulary
from murmura.swarm.results.export.huggingface.precision import converted
from murmura.swarm.results.export.huggingface.saving import default_dtype, trained_format
from murmura.swarm.results.export.huggingface.seals import MODELFILE_SUFFIX, sealed
from murmura.swarm.results.export.huggingface.trained import TrainedModel
from murmura.swarm.runtime.state.files import replacing, write_all

_TENSOR_TYPES: Final = {"float32": "F32", "float16": "F16", "bfloat16": "BF16"}
_FILE_TYPES: Final = {"float32": "ALL_F32", "float16": "MOSTLY_F16", "bfloat16": "MOSTLY_BF16"}


def check_gguf(path: Path, run: RunSpec) -> None:
    """Raise DataError if `save_gguf` would refuse the model, which is known without its weights."""
    _header(Path(_model_of(run, path).folder), run)


def save_gguf(
    path: Path,
    run: RunSpec,
    parameters: Mapping[str, Tensor],
    *,
    step: int,
    dtype: str = "",
    original: bool = False,
) -> int:
    """Write the file and its Modelfile atomically, and return its size in bytes. Raises DataError, OSError.

    Args:
      parameters: all that the run trains. May be lazy.
      original: see `TrainedModel`.
    """
    model = _model_of(run, path)
    writer, architecture = _header(Path(model.folder), run)
    writer.add_uint64("murmura.step", step)
    with offline():
        trained = TrainedModel(model, parameters, original=original)
    with replacing(path) as file, closing(writer):
        _write(
            Path(file.name), writer, architecture, trained, dtype or default_dtype(model, run.data)
        )
    text = _modelfile(path, Path(model.folder), run).encode(errors="surrogateescape")
    with replacing(path.with_suffix(MODELFILE_SUFFIX)) as file:
        write_all(file, sealed(text))
    return path.stat().st_size


def _modelfile(path: Path, source: Path, run: RunSpec) -> str:
    tokenizer = load_tokenizer(source)
    penalties = (getattr(each, "penalty", None) for each in processors_of(source))
    return modelfile_of(
        path,
        renderer_of(run.data.chat_format),
        start=tokenizer.decode(list(start_tokens(tokenizer))),
        repetition_penalty=next(filter(None, penalties), 1.0),
        sampling=Sampling(**sampling_of(source, greedy=run.is_greedy)),
    )


def _model_of(run: RunSpec, path: Path) -> HuggingFaceSpec:
    refusal = DataError(
        "llama.cpp cannot run Murmura's built-in models, so they have no GGUF form: use"
        " `murmura export model.safetensors`"
    )
    model = run.model.require(HuggingFaceSpec, refusal)
    if path.is_dir():
        raise DataError(f"{path} is a directory: name a new file")
    if path.exists() and folder_of(path).resolve() == Path(model.folder).resolve():
        raise DataError(f"{path} may be this run's base model: name a new file")
    return model


@offline()
def _header(source: Path, run: RunSpec) -> tuple[Any, Architecture]:
    """Return a `GGUFWriter` with the metadata."""
    import gguf

    config = open_config(source)
    tokenizer = load_tokenizer(source)
    chat = run.data.chat_format
    architecture = Architecture(config)
    writer = gguf.GGUFWriter(None, architecture.name)
    writer.add_type(gguf.GGUFType.MODEL)
    writer.add_name(run.name)
    writer.add_string("murmura.run_id", str(run.run_id))
    if base := name_of(source):
        writer.add_base_model_count(1)
        writer.add_base_model_name(0, base)
    architecture.add_to(writer)
    backend = open_tokenizer(source) if run.data.is_legacy else tokenizer.backend_tokenizer
    stops = (*answer_ends(tokenizer, chat), *end_tokens(source))
    # llama.cpp also executes the tokenizer's template, which may have more markup than the run's.
    shown = shown_tokens(tokenizer, chat, stops).keys() & shown_tokens(tokenizer, None, stops)
    add_vocabulary(writer, backend, config.vocab_size, shown if chat else ())
    add_special_tokens(writer, tokenizer, [token for token in stops if token < config.vocab_size])
    if run.is_greedy:
        writer.add_sampling_temp(0.0)
    template = trained_format(source, chat, run.data)[1] or tokenizer.chat_template
    if isinstance(template, dict):
        template = [{"name": name, "template": text} for name, text in template.items()]
    if template:
        writer.add_chat_template(template)
    return writer, architecture


def _write(
    path: Path, writer: Any, architecture: Architecture, trained: TrainedModel, dtype: str
) -> None:
    import gguf

    def dtype_of(name: str, tensor: Tensor) -> str:
        """llama.cpp expects norms, biases and routers in full precision."""
        return dtype if tensor.dim() > 1 and ".ffn_gate_inp." not in name else "float32"

    def append(tensors: Mapping[str, Tensor]) -> None:
        for name, tensor in tensors.items():
            stored = converted(tensor, dtype_of(name, tensor)).cpu().contiguous()
            writer.write_tensor_data(stored.view(torch.uint8).numpy())

    extra = architecture.extra_tensors()
    forms = dict(extra)
    for name, form in trained.forms.items():
        forms |= architecture.tensors(name, form)
    for name, form in forms.items():
        size = form.numel() * getattr(torch, dtype_of(name, form)).itemsize
        kind = gguf.GGMLQuantizationType[_TENSOR_TYPES[dtype_of(name, form)]]
        writer.add_tensor_info(name, tuple(form.shape), None, size, raw_dtype=kind)
    writer.add_file_type(gguf.LlamaFileType[_FILE_TYPES[dtype]])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    writer.write_header_to_file(path)
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    append(extra)
    for name in trained.forms:
        append(architecture.tensors(name, trained[name]))
