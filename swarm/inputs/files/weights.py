"""Which bytes of a model's weight files a pipeline stage needs, and the hash that verifies them."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from murmura.protocols.errors import DataError
from murmura.swarm.inputs.files.manifests import manifest_of
from murmura.swarm.inputs.model_files.folder import CONFIG, files_in, is_weight_file, read_json
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.runtime.state.manifest import Manifest

PREFIX_BYTES: Final = 8
"""A safetensors file begins with the length of its header."""
_HEADER_BYTES_MAX: Final = 100_000_000
_DECODER: Final = r"(?:\w+\.|model\.language_model\.|language_model\.model\.)?"
_LAYER: Final = re.compile(_DECODER + r"(?:layers|h|blocks)\.([0-9]{1,4})\.")
_EMBEDDING: Final = re.compile(
    _DECODER + r"(?:embed_tokens|wte|embed_in|word_embeddings|(?<=backbone\.)embeddings)\.weight"
)
_FINAL_NORM: Final = re.compile(
    _DECODER + r"(?:norm|norm_f|ln_f|final_layer_?norm)\.(?:weight|bias)"
)
_ENCODER: Final = re.compile(r"(?:model\.)?(?:vision_tower|visual|multi_modal_projector)\.")
"""No stage reads them. The first keeps them, so that the members together have the whole model."""
_OUTPUTS: Final = frozenset({"lm_head.weight", "embed_out.weight", "language_model.lm_head.weight"})


def weights_digest(folder: Path, version: int = 2) -> str:
    """Return a model's `pipeline.weights_sha256`; empty if it has no weights. Raises DataError."""
    manifests = []
    for file in files_in(folder, version):
        if not is_weight_file(file.name):
            continue
        try:
            manifest = manifest_of(folder / file.name, file.sha256)
        except OSError as error:
            raise DataError(f"cannot read {folder / file.name}: {error.strerror}") from error
        if manifest is None:
            raise DataError(f"{folder / file.name} changed while it was read")
        manifests.append(manifest)
    return manifests_digest(manifests) if manifests else ""


def manifests_digest(manifests: Iterable[Manifest]) -> str:
    """Hash the manifests of the weight files, in the order of the files' names."""
    return hashlib.sha256(b"".join(manifest.root for manifest in manifests)).hexdigest()


def header_span(path: Path) -> range:
    """Return where a safetensors file has its header. Raises DataError, OSError."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(PREFIX_BYTES), "little")
    if length > min(_HEADER_BYTES_MAX, path.stat().st_size - PREFIX_BYTES):
        raise DataError(f"{path.name} is not a safetensors file")
    return range(PREFIX_BYTES, PREFIX_BYTES + length)


def tensor_spans(path: Path) -> dict[str, range]:
    """Return where a safetensors file has each tensor. Raises DataError, OSError."""
    header = header_span(path)
    size = path.stat().st_size
    with path.open("rb") as file:
        file.seek(header.start)
        raw = file.read(len(header))
    spans = {}
    try:
        for name, entry in json.loads(raw).items():
            if name != "__metadata__":
                start, stop = entry["data_offsets"]
                spans[name] = range(header.stop + start, header.stop + stop)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise DataError(f"{path.name} has an invalid safetensors header") from error
    if not all(header.stop <= span.start <= span.stop <= size for span in spans.values()):
        raise DataError(f"{path.name} lists tensors outside the file")
    return spans


def may_be_tied(folder: Path) -> bool:
    """Tell whether a model may use its embedding as its output. Raises DataError."""
    return bool(read_json(folder / CONFIG).get("tie_word_embeddings", True))


def stage_tensors(names: Collection[str], cut: Cut, *, tied: bool) -> set[str]:
    """Return the stored tensors that a stage may read: all that are not known to belong to another.

    Args:
      tied: the source model may use its embedding as its output.
    """
    shares_embedding = tied or _OUTPUTS.isdisjoint(names)
    shares_output = not any(_EMBEDDING.fullmatch(name) for name in names)

    def is_needed(name: str) -> bool:
        if _ENCODER.match(name):
            return cut.is_first
        if _FINAL_NORM.fullmatch(name):
            return cut.is_last
        if layer := _LAYER.match(name):
            # The last stage keeps any prediction layers, as the first keeps the encoders.
            index = int(layer[1])
            return index in cut.layers or (cut.is_last and index >= cut.layers.stop)
        if _EMBEDDING.fullmatch(name):
            return cut.is_first or (cut.is_last and shares_embedding)
        return name not in _OUTPUTS or cut.is_last or (cut.is_first and shares_output)

    return set(filter(is_needed, names))
