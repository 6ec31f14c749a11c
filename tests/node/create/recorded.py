"""The command lines in `run_ids.txt`, and the files and the machine that they assume.

No library and no random generator writes these files, so their hashes are the same everywhere.
To record further cases, add lines that start with `?`, and run `python -m tests.node.create.recorded`.
"""

import contextlib
import io
import json
import os
import shlex
import tempfile
import tomllib
from pathlib import Path
from unittest import mock

from murmura.node.commands.cli.entry import run as cli
from murmura.node.machine.host.identity import Identity
from murmura.protocols.run import run_from_plain

RECORDED = Path(__file__).with_name("run_ids.txt")
_MACHINE = {
    "murmura.node.machine.host.container.usable_cores": 4,
    "murmura.node.machine.host.container.group_folders": (),
    "murmura.node.stored.forecast.memory.total_memory_bytes": 16 << 30,
    "secrets.token_hex": "c0ffee",
    # The recorded IDs include the hashes of the incomplete weights of `_write_model`.
    "murmura.node.commands.create.model_folder.check_weights": None,
}
_TEMPLATE = (
    "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}<end>\n{% endfor %}"
    "{% if add_generation_prompt %}<s>assistant\n{% endif %}"
)
_CARD = """\
---
configs:
- config_name: short
  data_files: short.jsonl
- config_name: long
  data_files: long.jsonl
---
"""


def recorded_ids():
    """Return the start of the run ID for each command line."""
    lines = (line for line in RECORDED.read_text().splitlines() if line and line[0] != "#")
    return {arguments: run_id for run_id, arguments in (line.split(" ", 1) for line in lines)}


def run_id_of(arguments):
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert cli(["new", *shlex.split(arguments)]) == 0, arguments
    return bytes(run_from_plain(tomllib.loads(printed.getvalue())).run_id).hex()[:16]


@contextlib.contextmanager
def fixed_machine(folder):
    """Work in the directory of `write_inputs`, with 4 cores, 16 GB and no GPU."""
    settings = {
        "MURMURA_CONFIG": str(folder / "settings.toml"),
        "MURMURA_STATE_DIR": str(folder / "state"),
        "MURMURA_RUNTIME_DIR": str(folder / "state/run"),
        "MURMURA_DEVICE": "cpu",
    }
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(folder))
        stack.enter_context(mock.patch.dict(os.environ, settings))
        for function, result in _MACHINE.items():
            stack.enter_context(mock.patch(function, return_value=result))
        yield


def write_inputs(folder):
    (folder / "state").mkdir(mode=0o700)
    (folder / "settings.toml").touch()
    Identity(bytes([1] * 32)).save(folder / "state/owner.key")
    Identity(bytes([2] * 32)).save(folder / "state/identity.key")
    _write_data(folder)
    _write_model(folder / "base", dtype="F32")
    _write_model(folder / "instruct", dtype="BF16", template=_TEMPLATE, tied=True)
    _write_model(folder / "untrained", tied=True)
    _write_model(folder / "large", dtype="BF16", width=4096, layers=8)
    _write_model(folder / "large-untrained", width=4096, layers=8)
    return folder


def _write_data(folder):
    faq = [{"question": f"What is on shelf {n}?", "answer": f"{n} bells"} for n in range(40)]
    sums = [
        {"rule": "Add.", "left": f"{n} pens", "right": f"{n % 7} more", "sum": f"{n + n % 7}"}
        for n in range(150)
    ]
    roles = ("user", "assistant") * 2
    chats = [
        {"turns": [{"role": role, "content": _words(n, 2 + n % 5)} for role in roles]}
        for n in range(60)
    ]
    files = {
        "letters.txt": _words(0, 3000),
        "book.txt": _words(1, 100_000),
        "faq.jsonl": _lines(faq),
        "sums.jsonl": _lines(sums),
        "chats.jsonl": _lines(chats),
        "splits/train.jsonl": _lines(faq[:30]),
        "splits/test.jsonl": _lines(faq[30:]),
        "subsets/README.md": _CARD,
        "subsets/short.jsonl": _lines(faq[:10]),
        "subsets/long.jsonl": _lines(faq),
    }
    for shard in range(3):
        rows = range(100 * shard, 100 * shard + 100)
        documents = [{"text": _words(n, 20 + n % 30), "body": _words(n, 25)} for n in rows]
        files[f"corpus/part-{shard}.jsonl"] = _lines(documents)
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    (folder / "latin.txt").write_bytes(f"café {_words(2, 500)}".encode("cp1252"))


def _words(start, count):
    return " ".join(f"w{(start * 31 + n) ** 2 % 99_991}" for n in range(count))


def _lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def _write_model(folder, *, dtype="", template=None, tied=False, width=32, layers=4):
    """Write a Llama. `murmura new` loads no weights, so one tensor of zeros stands for them."""
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": 128,
        "hidden_size": width,
        "intermediate_size": 3 * width,
        "num_hidden_layers": layers,
        "num_attention_heads": 4,
        "max_position_embeddings": 1024,
        "tie_word_embeddings": tied,
        "bos_token_id": 0,
        "eos_token_id": 1,
    }
    tokens = {"bos_token": "<s>", "eos_token": "</s>", "chat_template": template}
    files = {
        "config.json": config,
        "tokenizer.json": _tokenizer(),
        "tokenizer_config.json": {"tokenizer_class": "PreTrainedTokenizerFast", **tokens},
    }
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    if dtype:
        size = 128 * width * {"F32": 4, "BF16": 2}[dtype]
        tensor = {"dtype": dtype, "shape": [128, width], "data_offsets": [0, size]}
        header = json.dumps({"model.embed_tokens.weight": tensor}).encode().ljust(256)
        weights = len(header).to_bytes(8, "little") + header + bytes(size)
        (folder / "model.safetensors").write_bytes(weights)


def _tokenizer():
    """Return a tokenizer with one token for each ASCII character."""
    special = ["<s>", "</s>", "<end>"]
    tokens = [*special, "\n", *map(chr, range(32, 127))]
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return {
        "version": "1.0",
        "added_tokens": [
            {"id": n, "content": token, "special": True, **flags} for n, token in enumerate(special)
        ],
        "decoder": {"type": "Fuse"},
        "model": {"type": "BPE", "vocab": {t: n for n, t in enumerate(tokens)}, "merges": []},
    }


def _record():
    with tempfile.TemporaryDirectory() as folder, fixed_machine(write_inputs(Path(folder))):
        lines = [
            run_id_of(line[1:]) + line[1:] if line.startswith("?") else line
            for line in RECORDED.read_text().splitlines()
        ]
    RECORDED.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    _record()
