"""How many of a run's questions its final model answers correctly."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, TypeAlias

from murmura.protocols.learning.evidence import ROWS_MIN, LossChange, outnumbers
from murmura.protocols.schema import Natural, decode
from murmura.protocols.shown import counted

AnswerKind: TypeAlias = Literal["checkable", "labels", "free-form"]
"""Checkable answers are judged by rules, and the others count only if they match exactly."""
_NOISE: Final = " (within the noise)"


@dataclass(frozen=True, slots=True)
class Score:
    """The result on a sample of `asked` out of `rows` rows."""

    asked: Natural
    right: Natural
    rows: Natural
    undecided: Natural = 0
    """Answers that the rules can call neither right nor wrong, such as paraphrases."""
    right_before: Natural | None = None
    """None if the model before tuning was not asked."""
    loss: LossChange | None = None
    """Per token of these answers, before and after tuning."""
    kind: AnswerKind = "checkable"


@dataclass(frozen=True, slots=True)
class GeneralScore:
    """The general-knowledge questions whose answer had an expected word, before and after tuning."""

    asked: Natural
    known_before: Natural
    known: Natural
    lost: Natural
    """Known before, and not after."""

    @property
    def has_fallen(self) -> bool:
        """Whether more answers were lost than chance explains."""
        return outnumbers(self.lost, self.known - self.known_before + self.lost)


@dataclass(frozen=True, slots=True, kw_only=True)
class PairScore:
    """The result on `asked` out of `rows` held-out preference pairs."""

    asked: Natural
    rows: Natural
    won_before: Natural
    won: Natural
    """The chosen answer is likelier than the rejected one."""
    improved: Natural
    """Tuning has raised its odds."""


@dataclass(frozen=True, slots=True)
class Scores:
    """The scores of the model after `step` steps. A score is None if no such row was asked."""

    step: Natural
    taught: Score | None = None
    held_out: Score | None = None
    general: GeneralScore | None = None
    pairs: PairScore | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Earlier:
    """The checkpoint with the lowest validation loss, against the final model on held-out rows."""

    step: Natural
    rows: Natural
    loss: LossChange
    """From this checkpoint to the final model."""
    has_fewer_right: bool = False
    """A model that grows more confident can get more rows right while its loss rises."""
    scores: Scores | None = None
    """Measured only if it is better."""

    @property
    def is_better(self) -> bool:
        return self.loss.has_risen and not self.has_fewer_right


@dataclass(frozen=True, slots=True)
class Answers(Scores):
    """The scores of the final model."""

    earlier: Earlier | None = None

    @property
    def scores(self) -> Scores:
        return Scores(self.step, self.taught, self.held_out, self.general, self.pairs)

    def at(self, step: int) -> Answers | None:
        """Return the scores of this step's model, if it has any."""
        if step == self.step:
            return self
        if self.earlier and (found := self.earlier.scores) and step == found.step:
            return Answers(step, found.taught, found.held_out, found.general, found.pairs)
        return None

    @staticmethod
    def from_plain(plain: Mapping[str, Any]) -> Answers:
        """Read the form that `murmura status --json` has. Raises SchemaError."""
        return decode(Answers, dict(plain))


def answers_text(answers: Answers) -> str:
    """`12 of 12 taught rows right (28 more not asked); 0 of 4 held-out rows right`."""
    parts = [
        score_text(score, f"{kind} rows ")
        for kind, score in (("taught", answers.taught), ("held-out", answers.held_out))
        if score is not None
    ]
    if answers.pairs:
        parts.append(f"held-out pairs: {pairs_text(answers.pairs)}")
    if answers.general:
        parts.append(f"general knowledge: {general_text(answers.general)}")
    return "; ".join(parts)


def score_text(score: Score, rows: str = "") -> str:
    """`8 of 12 right, 3 undecided, 1 right before tuning (28 more not asked)`."""
    count = f"{score.right:,} of {score.asked:,} {rows}"
    if score.kind == "free-form" and score.loss:
        text = f"loss on {counted(score.asked, rows.removesuffix('s ') or 'row')} "
        text += _change_text(score.loss)
        text += f", with {score.right:,} answered word for word" if score.right else ""
    elif score.kind == "free-form":
        text = f"{count}answered word for word"
    else:
        text = f"{count}right" + (f", {score.undecided:,} undecided" if score.undecided else "")
        if score.right_before is not None:
            text += f", {score.right_before:,} right before tuning"
    unasked = score.rows - score.asked
    return f"{text} ({unasked:,} more not asked)" if unasked > 0 else text


def _change_text(loss: LossChange) -> str:
    remark = "" if loss.has_fallen else " (worse)" if loss.has_risen else _NOISE
    return f"{loss.before:.3f} before tuning, {loss.after:.3f} after{remark}"


def earlier_text(earlier: Earlier) -> str:
    """Say whether the checkpoint is better than the final model, and on what evidence."""
    verdict = "may be no better than the final model"
    if earlier.is_better:
        verdict = "is better than the final model"
    elif earlier.loss.has_fallen:
        verdict = "is worse than the final model"
    elif earlier.has_fewer_right:
        verdict = "gets fewer rows right than the final model"
    is_clear = earlier.loss.has_fallen or earlier.loss.has_risen
    return (
        f"step {earlier.step:,} had the lowest validation loss,"
        f" {'and' if earlier.is_better else 'but'} {verdict}: loss {earlier.loss.before:.3f} against"
        f" {earlier.loss.after:.3f} on {counted(earlier.rows, 'held-out row')}"
        + ("" if is_clear else _NOISE)
    )


def pairs_text(score: PairScore) -> str:
    most = max(score.improved, score.asked - score.improved)
    return (
        f"the chosen answer wins {score.won_before:,} of {score.asked:,} before tuning,"
        f" {score.won:,} after; {score.improved:,} improved"
        + ("" if outnumbers(most, score.asked - most) else _NOISE)
        + (f" ({score.rows - score.asked:,} more not scored)" if score.asked < score.rows else "")
    )


def general_text(score: GeneralScore) -> str:
    text = f"{score.known_before:,} of {score.asked:,} before tuning, {score.known:,} after"
    if score.has_fallen:
        return text
    if score.asked < ROWS_MIN:
        return f"{text} (too few questions to tell)"
    return text + _NOISE if score.known < score.known_before else text


def with_general(
    answers: Answers | None, general: GeneralScore | None, step: int
) -> Answers | None:
    """Combine the two parts of a final score, of which either may be missing."""
    return replace(answers or Answers(step), general=general) if general else answers
