"""Evaluate a model before and after tuning, and gather the results as plain data. Loads torch."""

from __future__ import annotations

import gc
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.evaluation import models
from murmura.node.commands.evaluation.general import general_report, select_general
from murmura.node.commands.evaluation.labels import label_scores
from murmura.node.commands.evaluation.pairs import pair_report
from murmura.node.commands.evaluation.rows import Rows, file_rows, run_rows
from murmura.node.commands.evaluation.scoring import (
    Results,
    Selection,
    measure,
    measure_routed,
    select,
)
from murmura.node.commands.evaluation.staged_model import StagedModel
from murmura.node.commands.evaluation.staged_scoring import StagedScorer
from murmura.node.commands.results.exported import Export, open_export
from murmura.node.commands.results.source import is_from_run
from murmura.node.commands.results.stages import open_stages
from murmura.node.errors import ConfigError, ControlError
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.stored_run import stored_run
from murmura.node.stored.run.last_run import addressed_run, last_data_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.data import LocalFiles
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.text_model import base_bits_of
from murmura.swarm.inputs.model_files.folder import has_weights
from murmura.swarm.training.answers.questions import Question

_GENERAL: Final = "general"
"""Is scored like a split, but reported apart from the data."""
_LOSS_MAX: Final = 700.0
"""The perplexity of a higher loss is not a finite float."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The options of `murmura eval`."""

    files: LocalFiles | None
    """None takes the data of the model's run."""
    limit: int
    batch: int
    tokens_max: int
    before: bool
    device: str
    trust_template: bool
    expert: str = ""


@dataclass(frozen=True, slots=True)
class Display:
    say: Callable[[str], None]
    progress: Callable[[str, int], AbstractContextManager[Callable[[int], None]]]
    """Opens a progress bar with a label and a length, and yields the function that advances it."""


def evaluate(export: Path, paths: Paths, request: Request, display: Display) -> dict[str, Any]:
    """Return what `murmura eval --json` prints. Raises what `explained_errors` takes."""
    tuned = _open(export, paths, request)
    model = tuned.model
    run = models.run_of(tuned.path, paths)
    rows = _rows(model, run, paths, request.files, display.say)
    base = models.base_of(tuned.path, model, run) if request.before else None
    chosen = _choose(rows, model, run, replace(request, before=base is not None))

    def results(label: str, scored: Export) -> dict[str, Results]:
        library = scored.library
        score = partial(measure_routed, library) if library else partial(measure, scored.model)
        with display.progress(label, sum(map(len, chosen.values()))) as advance:
            return {name: score(part, request.batch, advance) for name, part in chosen.items()}

    after = results("evaluating after tuning" if base else "evaluating", tuned)
    about = _about(tuned, after)
    unit = model.unit
    before = None
    if base is not None:
        stops = tuple(model.language_model().stops)
        bits = base_bits_of(tuned.path)
        del model, tuned  # so that one model at a time is in memory
        gc.collect()
        if run and (run.objective.has_relative_score or run.model.adapters):
            untuned = models.open_reference(run, base, stops, request.device)
        else:
            untuned = models.open_base(base, stops, request.device, bits)
        before = results("evaluating before tuning", Export(untuned, base))
    elif request.before and model.run and model.folder:
        display.say(
            "This node has no model from before tuning; `murmura eval MODEL DATA` scores any"
        )
    return about | _report(rows, chosen, after, before) | {"loss_unit": unit}


def evaluate_stages(paths: Paths, request: Request, display: Display) -> dict[str, Any] | None:
    """Like `evaluate`, through the stages of this node's pipeline. None if that is not possible."""
    with ExitStack() as stack:
        try:
            stages = open_stages(paths)
            if stages is None or not stages.run.model.has_tokenizer:
                return None
            model = StagedModel.of(stages, stack.enter_context(stages.holding()))
            request = replace(request, before=request.before and has_weights(model.folder))
            if request.before:  # a host may refuse the untuned weights
                with closing(replace(model, step=None).session()) as session:
                    session.losses([0, 0])
        except ControlError as error:
            display.say(
                f"The stages cannot evaluate, so this needs the whole model: {error.reason}"
            )
            return None
        model = models.with_chat_format(model, trusted=request.trust_template)
        return _evaluate_staged(model, paths, request, display)


def _evaluate_staged(
    model: StagedModel, paths: Paths, request: Request, display: Display
) -> dict[str, Any]:
    display.say("Evaluating through the run's stages, whose hosts can read the rows")
    run = stored_run(paths, addressed_run(paths))
    rows = _rows(model, run, paths, request.files, display.say)
    chosen = _choose(rows, model, run, request)

    def results(label: str, scored: StagedModel) -> dict[str, Results]:
        with display.progress(label, sum(map(len, chosen.values()))) as advance:
            scorer = StagedScorer(scored, request.batch, advance)
            return {name: scorer.measure(part) for name, part in chosen.items()}

    after = results("evaluating after tuning" if request.before else "evaluating", model)
    untuned = replace(model, step=None)
    before = results("evaluating before tuning", untuned) if request.before else None
    report = _report(rows, chosen, after, before)
    return {"run": model.run, "step": model.step, **report, "loss_unit": model.unit}


def _open(path: Path, paths: Paths, request: Request) -> Export:
    export = open_export(path, request.device, request.expert)
    if export.model.folder is None:
        return export
    trusted = request.trust_template or not is_from_run(path, paths)
    return replace(export, model=models.with_chat_format(export.model, trusted=trusted))


def _choose(
    rows: Rows, model: models.AnyModel, run: RunSpec | None, request: Request
) -> dict[str, Selection]:
    selections = {
        name: select(rows, split, model, limit=request.limit, tokens_max=request.tokens_max)
        for name, split in rows.splits.items()
    }
    if not any(selections.values()):
        raise ConfigError("the data has neither text nor an answer to compare")
    has_questions = any(part.questions or part.pairs for part in selections.values())
    if request.before and (has_questions or (run and run.training.rehearsal)):
        selections[_GENERAL] = select_general(
            model, limit=request.limit, tokens_max=request.tokens_max, corpus=rows.corpus
        )
    return {name: selection for name, selection in selections.items() if selection}


def _about(export: Export, results: Mapping[str, Results]) -> dict[str, Any]:
    run = export.model.run or None
    if export.library is None:
        return {"run": run, "step": export.model.step if run else None}
    routed = Counter(
        name for split, part in results.items() if split != _GENERAL for name in part.experts
    )
    return {"run": run, "step": None, "experts": dict(routed.most_common())}


def _rows(
    model: models.AnyModel,
    run: RunSpec | None,
    paths: Paths,
    files: LocalFiles | None,
    say: Callable[[str], None],
) -> Rows:
    trained = None
    problem = "this node does not have the model's run"
    if run is not None:
        place = "" if run.has_own_data else last_data_of(paths, run.run_id)
        try:
            trained = run_rows(run, place, paths.run_dir(run.run_id))
        except DataError as error:
            problem = str(error)
    if files is None:
        if trained is None:
            raise ConfigError(problem, "name a dataset: `murmura eval MODEL DATA`")
        return trained
    if trained is None and model.run:
        say(f"Taught rows cannot be told from others: {problem}")
    how = models.tokenizing_of(model, run)
    try:
        return file_rows(files, how, run, trained.corpus if trained else None, say)
    except DataError as error:
        if how.chat is None and model.tokenizer is not None and "conversation" in str(error):
            raise ConfigError(
                "the data has conversations, but the model has no usable chat format",
                "if you trust the model's source, --trust-chat-template executes its own template",
            ) from error
        raise


def _report(
    rows: Rows,
    chosen: Mapping[str, Selection],
    after: Mapping[str, Results],
    before: Mapping[str, Results] | None,
) -> dict[str, Any]:
    report: dict[str, Any] = {"answers": {}, "text": {}, "pairs": {}, "rows": [], _GENERAL: None}
    for name, part in chosen.items():
        tuned = after[name]
        untuned = before[name] if before else None
        if name == _GENERAL and untuned:
            report[name] = general_report(part, before=untuned, after=tuned)
        elif part.pairs:
            leads_before = untuned.leads if untuned else None
            report["pairs"][name] = pair_report(part.conversations, tuned.leads, leads_before)
        elif part.questions:
            answered = [
                {
                    "split": name,
                    "source": rows.origins.of(question.start) or None,
                    "question": question.text,
                    "expected": question.expected,
                    "alternatives": list(question.alternatives),
                    **dict(_judged(question, tuned, untuned)),
                    **({"expert": tuned.experts[index]} if tuned.experts else {}),
                }
                for index, question in enumerate(part.questions)
            ]
            report["rows"] += answered
            report["answers"][name] = {
                "rows": part.conversations,
                "asked": len(answered),
                **_count(answered, ""),
                **_count(answered, "_before"),
            }
        if tuned.tokens:
            report["text"][name] = {
                "passages": part.passages,
                "scored": len(part.texts),
                "tokens": tuned.tokens,
                **_loss(tuned, ""),
                **_loss(untuned, "_before"),
            }
    return report | {"labels": label_scores(report["rows"], has_labels=bool(rows.corpus.labels))}


def _judged(
    question: Question, after: Results, before: Results | None
) -> Iterator[tuple[str, Any]]:
    for suffix, results in (("", after), ("_before", before)):
        answer = results.answers[question.start].strip() if results else None
        yield f"answer{suffix}", answer
        verdict = None if answer is None else question.judge(answer)
        yield f"right{suffix}", verdict and verdict == "right"
        yield f"verdict{suffix}", verdict


def _count(answered: list[dict[str, Any]], suffix: str) -> dict[str, Any]:
    verdicts = [row[f"verdict{suffix}"] for row in answered]
    counts = {
        "right": verdicts.count("right"),
        "undecided": verdicts.count("undecided"),
        "share": round(verdicts.count("right") / len(verdicts), 4),
    }
    return {key + suffix: None if None in verdicts else value for key, value in counts.items()}


def _loss(results: Results | None, suffix: str) -> dict[str, float | None]:
    """A diverged model has no loss, because JSON has no NaN."""
    loss = results.nats / results.tokens if results else math.nan
    return {
        f"loss{suffix}": round(loss, 4) if math.isfinite(loss) else None,
        f"perplexity{suffix}": round(math.exp(loss), 3) if loss < _LOSS_MAX else None,
    }
