"""Runs as `murmura new` writes them."""

import json
import re
import tomllib

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.protocols.run import run_from_plain
from testkit.swarm.huggingface.folders import make_folder


def write_rows(path, rows):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def faq(count):
    return [
        {"question": f"What is on shelf {n}?", "answer": f"{n} bells" + " and lamps" * (n % 4)}
        for n in range(count)
    ]


def pairs(count):
    return [
        {
            "prompt": row["question"],
            "chosen": row["answer"],
            "rejected": "Only dust" + "!" * (n % 3),
        }
        for n, row in enumerate(faq(count))
    ]


def edited(text, **keys):
    for key, value in keys.items():
        text, found = re.subn(rf"(?m)^{key} = .*$", f"{key} = {json.dumps(value)}", text)
        assert found == 1, key
    return text


def new(data, model="", edit=None, **options):
    text = run_file_for(str(data), model=str(model), **options)
    return run_from_plain(tomllib.loads(edited(text, **edit or {})))


def write_routed_run(folder):
    """Write a tiny model, an FAQ and the file of a run of experts on them."""
    model, rows = make_folder(folder / "model"), write_rows(folder / "faq.jsonl", faq(8))
    text = run_file_for(str(rows), model=str(model), rank=4, experts=True)
    (path := folder / "routed.toml").write_text(text)
    return path


def moods(count, labels=("<|glad|>", "<|sad|>")):
    return [{"text": f"{n} {('good', 'bad')[n % 2]}", "label": labels[n % 2]} for n in range(count)]
