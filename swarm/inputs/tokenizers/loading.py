"""Load a model's tokenizer as `transformers` does, from untrusted files.

`tokenizer.json` alone is not enough: the library's tokenizer classes change its settings.
"""

from __future__ import annotations

import json
import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from murmura.protocols.errors import DataError
from murmura.swarm.inputs.model_files.allowlist import allowed_tokenizer_config
from murmura.swarm.inputs.model_files.config import read_config
from murmura.swarm.inputs.model_files.extra import quietly, using_libraries
from murmura.swarm.inputs.model_files.folder import (
    CONFIG,
    TEMPLATE,
    TOKENIZER,
    has_template,
    processor_template,
    read_json,
)
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.tokenizers.limits import check_tokenizer

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_FILTERED: Final = ("tokenizer_config.json", "special_tokens_map.json")
_LINKED: Final = (TOKENIZER, TEMPLATE)
_CLASS: Final = re.compile(r"\w+Tokenizer(Fast)?|TokenizersBackend")


class Vocabulary(NamedTuple):
    """What tokenizing needs to know of a model: where its tokenizer is, and its number of tokens."""

    folder: str
    vocabulary: int


@offline()
def load_tokenizer(folder: Path, adapters: Path | None = None) -> Any:
    """Return the directory's `AutoTokenizer`. Its chat template is read, not run. Raises DataError.

    Args:
      adapters: a directory whose tokenizer files take precedence.
    """
    from transformers import AutoTokenizer

    files = _files_in(folder)
    template = processor_template(folder)
    if adapters is not None:
        if has_template(adapters):  # the base model's file would override one in the settings
            files.pop(TEMPLATE, None)
            template = processor_template(adapters)
        files |= _files_in(adapters)
    check_tokenizer(files.get(TOKENIZER, folder / TOKENIZER))
    with tempfile.TemporaryDirectory(prefix="murmura-tokenizer-") as filtered, quietly():
        _copy_allowed(folder, files, Path(filtered))
        try:
            tokenizer = AutoTokenizer.from_pretrained(
                filtered, local_files_only=True, trust_remote_code=False
            )
            tokenizer.backend_tokenizer.no_truncation()
            tokenizer.backend_tokenizer.no_padding()
        except Exception as error:  # the tokenizers library raises nothing narrower
            raise DataError(f"cannot load the tokenizer in {folder}: {str(error)[:200]}") from error
    if template:
        tokenizer.chat_template = template
    return tokenizer


def _files_in(folder: Path) -> dict[str, Path]:
    return {name: folder / name for name in (*_FILTERED, *_LINKED) if (folder / name).is_file()}


def _copy_allowed(folder: Path, files: dict[str, Path], target: Path) -> None:
    (target / CONFIG).write_text(json.dumps(read_config(folder)))
    for name, file in files.items():
        if name in _LINKED:
            (target / name).symlink_to(file.resolve())
            continue
        settings = allowed_tokenizer_config(read_json(file))
        if (kind := settings.get("tokenizer_class")) and not _CLASS.fullmatch(str(kind)):
            raise DataError(f"{file}: {str(kind)[:64]!a} is not a tokenizer class")
        (target / name).write_text(json.dumps(settings))


def start_tokens(tokenizer: Any) -> tuple[int, ...]:
    """Return what the tokenizer puts before plain text: usually BOS, or nothing."""
    added = tokenizer.backend_tokenizer.encode("").ids
    probe = tokenizer.backend_tokenizer.encode(tokenizer.eos_token or "a")
    count = next((at for at, text in enumerate(probe.sequence_ids) if text is not None), len(added))
    return tuple(added[:count])


def open_tokenizer(folder: Path) -> Tokenizer:
    """Return the tokenizer that `tokenizer.json` alone defines. Raises DataError."""
    with using_libraries():
        from tokenizers import Tokenizer
    check_tokenizer(folder / TOKENIZER)
    try:
        tokenizer = Tokenizer.from_file(str(folder / TOKENIZER))
    except Exception as error:  # the library raises nothing narrower
        raise DataError(f"{folder / TOKENIZER} is not a tokenizer: {str(error)[:200]}") from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer
