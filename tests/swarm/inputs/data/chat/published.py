"""The chat templates that the installed TRL ships, each with a stand-in for its tokenizer."""

import importlib.util
import re
from pathlib import Path

import pytest

from testkit.swarm.huggingface.folders import transformers

if (_TRL := importlib.util.find_spec("trl")) is None:
    pytest.skip("needs the extra `benchmarks`", allow_module_level=True)
_DIRECTORY = Path(_TRL.origin).parent / "chat_templates"
_SPECIAL = r"<[|\uff5c][^<>\s']+>|<\w+\|>|<(?:start|end)_of_\w+>|</assistant>|\[/?[A-Z_]{4,}\]"
NAMES = sorted(p.stem for p in _DIRECTORY.glob("*.jinja") if not p.stem.endswith("_training"))


def each_of(names, quick=()):
    """Return parameters, of which only the quick ones are part of `make test`."""
    return [pytest.param(name, marks=() if name in quick else pytest.mark.slow) for name in names]


def tokenizer_of(name):
    """Return a tokenizer of bytes, with whatever looks like a special token in the template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    template = (_DIRECTORY / f"{name}.jinja").read_text("utf-8")
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({text: token for token, text in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(sorted(set(re.findall(_SPECIAL, template))))
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="</s>", chat_template=template
    )
