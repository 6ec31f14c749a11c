"""Runs as `murmura new` writes them, today and in the release before the `examples` kind."""

import json
import re
import tomllib

from murmura.node.cli.commands.new import run_file_for
from murmura.node.cli.data_section import text_at
from murmura.node.create.byte_model import new_run
from murmura.node.create.fine_tuning import new_tuned_run
from murmura.protocols.run import run_from_plain


def write_rows(path, rows):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def faq(count):
    return [
        {"question": f"What is on shelf {n}?", "answer": f"{n} bells" + " and lamps" * (n % 4)}
        for n in range(count)
    ]


def edited(text, **keys):
    for key, value in keys.items():
        text, found = re.subn(rf"(?m)^{key} = .*$", f"{key} = {json.dumps(value)}", text)
        assert found == 1, key
    return text


def new(data, model="", edit=None, **options):
    text = run_file_for(str(data), model=str(model), **options)
    return run_from_plain(tomllib.loads(edited(text, **edit or {})))


def legacy_run_file(data, model=None, stages=0):
    """Return a run file of the kind `documents` or `chats`."""
    if model is None:
        text = text_at(str(data), "")
        return new_run("old", text.table, text.comments, text_bytes=text.bytes, cores=1)
    from murmura.swarm.huggingface.chat import turns_of
    from murmura.swarm.huggingface.opening import describe

    text = text_at(str(data), "", turns=lambda: turns_of(model))
    spec, _ = describe(model, tied=False if stages else None)
    return new_tuned_run(
        "old", text.table, (), spec, has_weights=True, text_bytes=text.bytes, cores=1, stages=stages
    )
