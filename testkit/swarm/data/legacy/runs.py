"""Run files of the kind `chats`, as an earlier `murmura new` wrote them."""

from pathlib import Path
from typing import Any, Final

from murmura.node.commands.create.design import model_table, schedule_keys
from murmura.node.commands.create.draft import Draft
from murmura.protocols.run import TurnsSpec
from murmura.protocols.schema import encode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.documents import read_documents
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.model_files.extra import quietly
from murmura.swarm.inputs.model_files.folder import end_of_text
from murmura.swarm.inputs.model_files.offline import offline

_SYSTEM, _FIRST, _ANSWER, _NEXT = "murmurasystem", "murmurafirst", "murmuraanswer", "murmuranext"
_QUESTION: Final = "User: "
_REPLY: Final = "\n\nAssistant: "


def legacy_run_file(data, model, stages=0):
    turns = turns_of(model)
    found = read_documents(str(data), bytes_max=1 << 24, turns=turns)
    spec, _ = describe(model, tied=False if stages else None)
    if stages:
        mode = "pipeline"
        table = {"stages": stages, "microbatches": 8, "direct": True, "rebalance_s": 300}
    else:
        mode = "collective"
        table = {"local_steps": 30, "codec": "int8", "aggregate": "clip"}
    tables = {
        "name": "old",
        "mode": mode,
        "data": {
            "kind": "chats",
            "pattern": str(data),
            "sha256": found.sha256,
            "turns": encode(turns),
        },
        "model": model_table(spec, has_weights=True),
        "training": {
            "batch": 8 if stages else 4,
            "steps": 120,
            "evaluate_every": 6,
            "evaluation_samples": 16,
        },
        "optimizer": {"lr": 9.1e-5, "weight_decay": 0.01, **schedule_keys(12)},
        mode: table,
    }
    return Draft(tables).text()


@offline()
def turns_of(folder: Path) -> TurnsSpec:
    """Return what stands around the texts of a conversation with this model. Raises DataError.

    A model without a template has plain text, and its end of text behind each answer.
    """
    from transformers import PreTrainedTokenizerFast

    try:
        with quietly():
            tokenizer = PreTrainedTokenizerFast.from_pretrained(folder, local_files_only=True)
    except Exception as error:  # the library raises what it likes
        raise DataError(
            f"the tokenizer in {folder} cannot be opened: {str(error)[:200]}"
        ) from error
    if tokenizer.chat_template is None:
        token = end_of_text(folder)
        end = "\n\n" if token is None else str(tokenizer.decode([token]))
        return TurnsSpec(
            opening=_QUESTION,
            after_system=f"\n\n{_QUESTION}",
            answer=_REPLY,
            end=end,
            question=_QUESTION,
        )
    try:
        return _turns(tokenizer)
    except Exception as error:  # a template may refuse what it likes, and in any way
        raise DataError(
            f"the chat template in {folder} does not simply concatenate messages: {str(error)[:200]}"
        ) from error


def _turns(tokenizer: Any) -> TurnsSpec:
    """Have a conversation written out, and look at what is between the texts."""
    first = {"role": "user", "content": _FIRST}
    answer = {"role": "assistant", "content": _ANSWER}
    asked = _written(tokenizer, [first, answer, {"role": "user", "content": _NEXT}], asks=True)
    opening, rest = asked.split(_FIRST)
    rest, reply = rest.split(_NEXT)
    between = rest.split(_ANSWER)[1]
    at_end = _written(tokenizer, [first, answer]).split(_ANSWER)[1]
    # Some end the last answer with another sign than those before it: then a question begins as the first one does.
    question = between.removeprefix(at_end)
    if question == between:
        question = next(
            between[at:] for at in range(len(between) + 1) if opening.endswith(between[at:])
        )
    end = between.removesuffix(question)
    system = {"role": "system", "content": _SYSTEM}
    try:
        before_system, after = _written(tokenizer, [system, first], asks=True).split(_SYSTEM)
        after_system = after.split(_FIRST)[0]
    except Exception:  # noqa: BLE001 - it knows no system: what that says stands in front of the question
        before_system, after_system = opening, "\n\n"
    return TurnsSpec(
        opening=opening,
        before_system=before_system,
        after_system=after_system,
        answer=reply,
        end=end,
        question=question,
    )


def _written(tokenizer: Any, messages: list[dict[str, str]], *, asks: bool = False) -> str:
    """Return a conversation as the template has it.

    Args:
      asks: the model's answer comes next.
    """
    return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=asks))
