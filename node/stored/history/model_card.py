"""Credits beside an exported model. They differ between members, so they stay out of the weights."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import NodeError
from murmura.node.machine.host.files import write_atomically
from murmura.node.stored.history.contributions import unit_of
from murmura.node.stored.run.snapshot import is_snapshot
from murmura.protocols.learning.answers import Answers, answers_text
from murmura.protocols.member.contributions.report import Entry, summarize
from murmura.protocols.run import RunSpec
from murmura.protocols.run.lineage import hyperparameters
from murmura.protocols.run.model import Ancestor
from murmura.protocols.schema import encode
from murmura.protocols.shown import shown
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.folder import ADAPTER_CONFIG

_BEGIN: Final = b"<!-- murmura:begin (each export replaces this section) -->"
_END: Final = b"<!-- murmura:end -->"
_SECTION: Final = re.compile(
    rb"^%s\r?$(?:(?!^%s).)*?^%s" % (re.escape(_BEGIN), re.escape(_BEGIN), re.escape(_END)),
    re.DOTALL | re.MULTILINE,
)
"""Only whole lines are markers, and no name can be a whole line."""
_CHECKSUM: Final = b"\n<!-- murmura:checksum "
CARD: Final = "README.md"
_BASE_FROM_PEERS: Final = (
    "these adapters refer to the base model in this node's state directory: to use the model"
    " elsewhere, or after deleting the run, export it with `murmura export PATH --merged`, or get"
    " the base model from the Hub with `hf download NAME` and export again"
)


def credits_file(export: Path) -> Path:
    """Return the place of the contributions for an export that is one file."""
    return export.with_name(f"{export.name}.contributions.json")


def write_credits(
    path: Path,
    run: RunSpec,
    step: int,
    entries: tuple[Entry, ...],
    answers: Answers | None = None,
    *,
    validation_loss: float | None = None,
) -> list[str]:
    """Write a directory's model card, or a file's side file. Return warnings for the user."""
    if is_snapshot(path):
        return []
    facts = {"run": run.name, "run_id": str(run.run_id), "mode": run.mode, "step": step}
    facts |= summarize(entries, unit_of(run))
    if answers is not None:
        facts["answers"] = encode(answers)
    side_file = credits_file(path)
    try:
        if path.is_dir():
            facts |= model_kind(run.model).provenance()
            facts |= {"hyperparameters": hyperparameters(run), "lineage": run.model.lineage}
            facts |= {"size": " ".join(_size_sentences(run, validation_loss))}
            _write_card(path, facts)
            if (path / ADAPTER_CONFIG).exists():
                return list(_adapter_warnings(facts))
        elif entries or side_file.exists():
            text = json.dumps(facts, indent=2) + "\n"
            write_atomically(side_file, text.encode(), mode=path.stat().st_mode & 0o666)
    except (NodeError, OSError) as error:
        return [f"the model was exported without its list of contributors: {error}"]
    return []


def _size_sentences(run: RunSpec, validation_loss: float | None) -> Iterator[str]:
    """Only data on the Hub is named, because a card may be published."""
    if model := run.model.transformer:
        yield f"The model has {model.parameters:,} parameters."
    if run.data.hub:
        yield f"Its data is {_literal(run.data.hub)}."
    _, tokens = run.data.pass_size(run.model.context)
    if tokens:
        yield f"The training data has about {tokens:,} tokens."
    if validation_loss is not None:
        yield f"The validation loss is {validation_loss:.3f}."


def _adapter_warnings(facts: Mapping[str, Any]) -> Iterator[str]:
    if facts.get("base_is_missing"):
        yield (
            "these adapters name no base model, because this node has only its stage: set"
            f" base_model_name_or_path in {ADAPTER_CONFIG} to a complete copy, or use `murmura"
            " export PATH --merged` while the nodes are running"
        )
    elif facts.get("base_name") == "":
        yield _BASE_FROM_PEERS
    if facts.get("base_is_unconfirmed"):
        yield (
            f"these adapters refer to {facts['base_name']} on the Hub because the run does, but this"
            " node got the model elsewhere: load them only if you trust that repository"
        )
    if bits := facts.get("base_bits"):
        yield (
            f"these adapters were trained on {bits}-bit weights, and other programs answer worse with"
            " them on the published ones: `murmura export PATH --merged` writes the trained model"
        )


def is_section_edited(card: bytes) -> bool:
    """Tell whether a card's generated section differs from its checksum, if it has one."""
    if (section := _SECTION.search(card.replace(b"\r\n", b"\n"))) is None:
        return False
    text, checksum, _ = section[0].rpartition(_CHECKSUM)
    return bool(checksum) and section[0] != _closed(text)


def _closed(text: bytes) -> bytes:
    return b"%s%s%s -->\n%s" % (
        text,
        _CHECKSUM,
        hashlib.sha256(text).hexdigest()[:16].encode(),
        _END,
    )


def _write_card(folder: Path, facts: Mapping[str, Any]) -> None:
    """Keep whatever the user has written around the generated section."""
    card = folder / CARD
    library = "peft" if (folder / ADAPTER_CONFIG).exists() else "transformers"
    base = f"base_model: {json.dumps(name)}\n" if (name := facts.get("base_hub_name")) else ""
    header = f"---\n{base}library_name: {library}\npipeline_tag: text-generation\ntags:\n- murmura\n---\n"
    old = card.read_bytes() if card.exists() else header.encode()
    section = _closed(b"%s\n\n%s\n" % (_BEGIN, "\n".join(_lines(facts)).encode()))
    new, found = _SECTION.subn(lambda _: section, old, count=1)
    text = new if found else old + b"\n" + section + b"\n"
    write_atomically(card, text, mode=folder.stat().st_mode & 0o666)


def _lines(facts: Mapping[str, Any]) -> Iterator[str]:
    yield f"# {_literal(facts['run'])}\n"
    yield (
        f"Trained with Murmura in {facts['mode']} mode. This is step {facts['step']:,}"
        f" of run `{facts['run_id']}`."
    )
    if "from_scratch" in facts:
        yield "It was trained from scratch."
    yield f"\n{facts['size']}"
    if "base_sha256" in facts:
        base = _literal(facts["base_name"]) if facts["base_name"] else "received from peers"
        if revision := facts.get("base_revision"):
            base += f" at revision {_literal(revision)}"
        yield f"\nBase model: {base} (hash {_literal(facts['base_sha256'])})."
        if facts["base_is_nf4"]:
            yield (
                "That is a bitsandbytes NF4 checkpoint. Adapters need this checkpoint, not the"
                " 16-bit model that it was made from."
            )
        if facts["base_bits"]:
            yield f"Its weights were quantized to {facts['base_bits']} bits for training."
    if facts["lineage"]:
        yield "\n## Lineage\n\nThe run continued this earlier tuning, as its run file states:\n"
        yield from (f"{n}. {_ancestor(each)}" for n, each in enumerate(facts["lineage"], 1))
    yield "\n## Hyperparameters\n"
    yield from (
        f"- {name.capitalize()}: {value}" for name, value in facts["hyperparameters"].items()
    )
    if "answers" in facts:
        yield from _answer_lines(Answers.from_plain(facts["answers"]))
    if not facts["contributors"]:
        return
    yield "\n## Contributors\n"
    yield f"| Member | Peer ID | Accepted {facts['unit']} | Unconfirmed {facts['unit']} |"
    yield "|---|---|--:|--:|"
    for row in facts["contributors"]:
        # Renderers disagree about a backslash before an escaped pipe, so use a broken bar.
        name = _literal(row["name"].replace("|", "\N{BROKEN BAR}")) if row["name"] else "unnamed"
        yield f"| {name} | `{row['peer_id']}` | {row['accepted']:,} | {row['unconfirmed']:,} |"
    yield (
        "\nThe counts cover the run up to the export. Accepted work was recorded by other members."
        " Unconfirmed work, such as training alone, is self-reported. Members choose their own names."
    )


def _ancestor(ancestor: Ancestor) -> str:
    run = f", step {ancestor.step:,} of run {_literal(ancestor.run)}" if ancestor.run else ""
    settings = f": {_literal(ancestor.settings)}" if ancestor.settings else ""
    return _literal(ancestor.name or "unnamed") + run + settings


def _answer_lines(answers: Answers) -> Iterator[str]:
    yield f"\n## Answers\n\n{answers_text(answers)}."
    if answers.pairs:
        yield "\nA chosen answer wins if the model finds it likelier than the rejected one."
    elif (score := answers.held_out or answers.taught) and score.kind != "checkable":
        yield "\nAn answer counts only if greedy decoding gives exactly that of the dataset."
    else:
        yield (
            "\nThe model answered greedily, on the node that exported it. An answer is right if it"
            " states the expected words or result and adds nothing. A possible paraphrase is undecided."
        )
    if answers.general:
        yield (
            "General knowledge counts the answers that mention an expected word, to built-in English"
            " questions that are never rehearsed."
        )
    yield "\nThe model may invent answers to questions that its data omits."


def _literal(text: str) -> str:
    """Quote untrusted text as a code span, in which HTML, links and emphasis have no effect."""
    text = shown(text)
    fence = "`" * (1 + max(map(len, re.findall("`+", text)), default=0))
    padding = " " if "`" in text else ""
    return f"{fence}{padding}{text}{padding}{fence}"
