"""The learning task: a run's data, model and loss behind one interface.

| data | model | loss | accuracy |
|---|---|---|---|
| images, digits | mlp, convnet, installed | cross entropy in nats per sample | share of samples |
| text | byte-transformer, installed | cross entropy in nats per byte | none |
| text | huggingface | cross entropy in nats per token | none |
| preference pairs | huggingface | DPO's, in nats per pair | none |
"""

from __future__ import annotations

import hashlib
import logging
import math
import random
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Protocol, TypeAlias, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run import (
    OwnDataSpec,
    RunSpec,
)
from murmura.protocols.run.data import PartitionSpec
from murmura.protocols.run.quota import Quota
from murmura.swarm.inputs.data.chat.render import UnsupportedError
from murmura.swarm.inputs.data.corpus.samplers import collate, count_targets
from murmura.swarm.inputs.data.corpus.split import as_corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.partition import partition
from murmura.swarm.inputs.data.samples import Samples, Split
from murmura.swarm.inputs.data.sequences import Batching, Row, RunText, Sampler, TokenBatch
from murmura.swarm.inputs.data.source import RunData, as_text
from murmura.swarm.inputs.kinds.models.registry import build_stage, model_kind
from murmura.swarm.inputs.kinds.opening import read_data
from murmura.swarm.inputs.models.classifier_sizes import SampleShape
from murmura.swarm.inputs.models.footprint import microbatch_tokens
from murmura.swarm.runtime.hosting.device import device_of, free_bytes
from murmura.swarm.training.learner.batch import Batch as Batch
from murmura.swarm.training.learner.batch import ExampleBatch, tensors_of
from murmura.swarm.training.learner.preview import preview
from murmura.swarm.training.learner.sample import Sample, seconds_after
from murmura.swarm.training.objectives.registry import objective_kind

log = logging.getLogger(__name__)

_EVALUATED_AT_ONCE: Final = 1024
_COUNTER: Final = struct.Struct("<QQ")
_LOGITS_MAX: Final = 1 << 25
"""Logits computed at once for a large vocabulary. With their gradients, each takes 16 bytes."""

Splitter: TypeAlias = Callable[[Batch], Iterator[Batch]]
"""Divides a batch into microbatches."""
BatchLoss: TypeAlias = Callable[[Batch], float]
"""Returns the mean loss over a batch."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The result on the validation data."""

    loss: float
    accuracy: float | None
    """Percent; None where the model does not classify."""
    sample: Sample | None = None
    """A text sample, if one was generated."""
    taught_sample: Sample | None = None
    """The answer to a training row, if `sample` is of a held-out one."""
    has_loss: bool = True
    """False in a run that teaches facts, whose evaluations only generate samples."""

    @property
    def measured_loss(self) -> float | None:
        return self.loss if self.has_loss else None

    @property
    def problem(self) -> str:
        """The message for the operator if the model is unusable, or an empty string."""
        finite = not self.has_loss or math.isfinite(self.loss)
        return "" if finite else f"the model has diverged: its validation loss is {self.loss}"


class Batches(Protocol):
    """One peer's batches. Batch i is a pure function of i, so i is the only position to save."""

    def __call__(self, index: int) -> Batch: ...


class Task(Protocol):
    """The run's learning task on this machine."""

    @property
    def partitions(self) -> int:
        """The number of data partitions, which peers divide among themselves."""
        ...

    @property
    def at_once(self) -> int | None:
        """The largest microbatch, in samples; None means the whole batch."""
        ...

    @property
    def quota(self) -> Quota | None:
        """The limit on training, if this is a member's own data."""

    @property
    def sample_shape(self) -> SampleShape | None:
        """What a classifier is built for; None for text."""

    @property
    def text(self) -> RunText | None:
        """None for images, and on a node without the data."""

    def build(self, seed: int) -> nn.Module:
        """Return the run's model with initial weights that depend on the seed alone."""
        ...

    def prepare(self, module: nn.Module | None) -> None:
        """See `WholeLoss.prepare`."""

    def batches(self, part: int, *, salt: bytes) -> Batches:
        """Return the batches of one partition. `salt` gives each peer that shares it its own order."""
        ...

    def batch_at(self, positions: Sequence[int]) -> Batch:
        """Return samples of the run's shuffled order. Raises DataError unless the data is ordered."""
        ...

    def batch_of_rows(self, rows: Sequence[Row]) -> Batch:
        """Return a batch of tokenized examples. Raises DataError unless the data is text."""
        ...

    def loss(self, module: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss over a batch, ()."""
        ...

    def evaluate(self, module: nn.Module, split: Splitter | None = None) -> Evaluation:
        """Compute the validation loss."""
        ...

    def evaluate_with(self, module: nn.Module, loss: BatchLoss) -> Evaluation | None:
        """Like `evaluate`, from losses that are computed elsewhere; None if those are not enough."""
        ...

    def write(self, module: nn.Module) -> Sample | None:
        """Generate a short sample; None if the model cannot."""
        ...

    def write_taught(self, module: nn.Module) -> Sample | None:
        """Answer a training row, in a run on conversations whose other sample is of a held-out one."""
        ...


def open_task(run: RunSpec, *, path: str = "", kept_in: Path | None = None) -> Task:
    """Read the run's data, from `path` if that is given. Raises DataError.

    Args:
      kept_in: a directory for caches that outlive a restart.
    """
    return task_of(run, read_data(run, path=path, kept_in=kept_in))


def task_of(run: RunSpec, data: RunData) -> Task:
    """Return the task on data that is already open. Blocks, and raises DataError."""
    if run.data.is_text:
        return TextTask(run, as_text(data))
    return ClassificationTask(run, cast("Split", data))


def task_without_data(run: RunSpec) -> Task:
    """Return a task that only builds the model of a run on text. Raises DataError."""
    model_kind(run.model).check(run.data)
    return TextTask(run, None)


def classification_loss(module: nn.Module, batch: Batch) -> Tensor:
    return F.cross_entropy(module(batch.x), batch.y)


class ClassificationTask:
    """Labelled samples."""

    at_once = None
    quota = None
    text = None

    def __init__(self, run: RunSpec, split: Split) -> None:
        data = run.data.require(PartitionSpec)
        self._run = run
        self._split = split
        _, channels, height, width = split.train.x.shape
        self.sample_shape = SampleShape(channels, height, width, split.classes)
        self._parts = partition(
            split.train.y.tolist(),
            kind=data.partition,
            partitions=data.partitions,
            seed=run.seed,
            alpha=data.alpha,
        )

    @property
    def partitions(self) -> int:
        return len(self._parts)

    @property
    def split(self) -> Split:
        """The whole dataset, for comparisons with centralized training."""
        return self._split

    def build(self, seed: int) -> nn.Module:
        kind = model_kind(self._run.model)
        if sizes := kind.classifier_sizes(self.sample_shape):
            elements = 4 * sizes.parameters + self._run.training.batch * sizes.sample_elements
            size = DTYPE_BYTES[self._run.model.dtype] * elements
            if size > free_bytes("cpu"):
                raise DataError(
                    f"this model and training.batch need {size >> 20:,} MB on the run's images, more"
                    " than is free here"
                )
        return kind.build_classifier(self.sample_shape, seed)

    def prepare(self, module: nn.Module | None) -> None:
        pass

    def batches(self, part: int, *, salt: bytes) -> Batches:
        return ShuffledBatches(
            self._split.train.take(self._parts[part % len(self._parts)]),
            self._run.training.batch,
            seed=f"{self._run.seed}:{part}:{salt.hex()}",
        )

    def batch_at(self, positions: Sequence[int]) -> Batch:
        raise DataError("images have no order that all peers share")

    def batch_of_rows(self, rows: Sequence[Row]) -> Batch:
        raise DataError("a classifier cannot read text")

    def loss(self, module: nn.Module, batch: Batch) -> Tensor:
        return classification_loss(module, batch)

    @torch.no_grad()
    def evaluate(self, module: nn.Module, split: Splitter | None = None) -> Evaluation:
        test = self._split.test
        device = device_of(module)
        loss = right = 0.0
        module.eval()
        try:
            for part in _divided(Batch(test.x, test.y).parts(_EVALUATED_AT_ONCE), split):
                logits = module(part.x.to(device))
                y = part.y.to(device)
                loss += float(F.cross_entropy(logits, y, reduction="sum"))
                right += float((logits.argmax(1) == y).sum())
        finally:
            module.train()
        return Evaluation(loss / len(test), 100.0 * right / len(test))

    def evaluate_with(self, module: nn.Module, loss: BatchLoss) -> Evaluation | None:
        """The accuracy needs the logits."""
        return None

    def write(self, module: nn.Module) -> Sample | None:
        return None

    def write_taught(self, module: nn.Module) -> Sample | None:
        return None


class ShuffledBatches:
    """Batches of shuffled passes over the samples."""

    def __init__(self, samples: Samples, size: int, *, seed: str) -> None:
        self._samples = samples
        self._size = size
        self._seed = seed
        self._orders: dict[int, list[int]] = {}
        """The sample orders of the most recent passes."""

    def __call__(self, index: int) -> Batch:
        count = len(self._samples)
        chosen = [
            self._order(place // count)[place % count]
            for place in range(index * self._size, (index + 1) * self._size)
        ]
        taken = self._samples.take(chosen)
        return Batch(taken.x, taken.y)

    def _order(self, lap: int) -> list[int]:
        if lap not in self._orders:
            order = list(range(len(self._samples)))
            random.Random(f"murmura pass:{self._seed}:{lap}").shuffle(order)
            self._orders = {known: o for known, o in self._orders.items() if known >= lap - 1}
            self._orders[lap] = order
        return self._orders[lap]


class TextTask:
    """Text as bytes or tokens. It has one partition: each peer samples from all of it.

    Without the text, it can only build the model.
    """

    partitions = 1
    sample_shape = None

    def __init__(self, run: RunSpec, text: RunText | None) -> None:
        if (model := run.model.layered) is None:
            raise DataError(f"a model of kind {run.model.kind!r} cannot read text")
        self._run = run
        self._spec = model
        self.text = text
        self._taught = None if text is None else text.taught_part()
        objective = objective_kind(run)
        self._rows = None if text is None else objective.rows(text)
        self._dataset = self._drawn_by(b"")
        self._loss = objective.whole_loss()
        self._opened_s = time.perf_counter()

    @property
    def quota(self) -> Quota | None:
        if not self._run.has_own_data or self.text is None:
            return None
        passes_max = self._run.data.require(OwnDataSpec).passes_max
        return Quota(
            self._run.training, as_corpus(self.text).pass_samples(self._spec.context), passes_max
        )

    def _drawn_by(self, salt: bytes) -> Sampler:
        if self._rows is None:
            return _NoSampler()
        digest = hashlib.sha256(_COUNTER.pack(self._run.seed, len(salt)) + salt).digest()
        batching = Batching(
            seed=int.from_bytes(digest[:8], "little") if salt else self._run.seed,
            context=self._spec.context,
            sequences=self._run.training.batch,
            microbatches=1,
            evaluation_samples=self._run.training.evaluation_samples,
        )
        return self._rows.sampler(batching)

    @property
    def at_once(self) -> int | None:
        if not self._spec.has_tokenizer or self._run.has_examples:
            return None
        return max(1, _LOGITS_MAX // (self._spec.vocabulary * self._spec.context))

    def build(self, seed: int) -> nn.Module:
        if self._run.has_lean_experts:
            return model_kind(self._spec).build_lean(seed)
        return build_stage(self._spec, 1, 0, seed)

    def prepare(self, module: nn.Module | None) -> None:
        self._loss.prepare(module)

    def share_loss(self, other: TextTask) -> None:
        """Use the loss of a task on the same model and data, with all that it has prepared."""
        self._loss = other._loss

    def batches(self, part: int, *, salt: bytes) -> Batches:
        dataset = self._drawn_by(salt)
        size = self._run.training.batch
        return lambda index: self._training_batch(
            dataset.training_batch(index, 0), range(index * size, (index + 1) * size), salt
        )

    def batch_at(self, positions: Sequence[int]) -> Batch:
        return self._training_batch(self._dataset.batch_at(positions), positions, b"")

    def _training_batch(self, tokens: TokenBatch, positions: Sequence[int], salt: bytes) -> Batch:
        batch = self._batch_of(tokens)
        x, y = self._loss.attach(batch.x, batch.y, positions, salt)
        return replace(batch, x=x, y=y)

    def batch_of_rows(self, rows: Sequence[Row]) -> Batch:
        return self._batch_of(collate(rows, sum(map(count_targets, rows)) / len(rows)))

    def loss(self, module: nn.Module, batch: Batch) -> Tensor:
        return self._loss.losses(module, batch.x, batch.y).mean()

    def evaluate(self, module: nn.Module, split: Splitter | None = None) -> Evaluation:
        return self.evaluate_with(
            module,
            lambda part: float(self.loss(module, part.to(device_of(module)))),
            split or (lambda batch: batch.parts(self.at_once)),
        )

    @torch.no_grad()
    def evaluate_with(
        self, module: nn.Module, loss: BatchLoss, split: Splitter | None = None
    ) -> Evaluation:
        if self._run.teaches_facts:
            return Evaluation(math.nan, None, has_loss=False)
        module.eval()
        try:
            losses = [
                (loss(part), len(part.x)) for part in _divided(self.validation_batches(), split)
            ]
        finally:
            module.train()
        return Evaluation(sum(loss * n for loss, n in losses) / sum(n for _, n in losses), None)

    def write(self, module: nn.Module) -> Sample | None:
        return self._preview(self.text, module)

    def write_taught(self, module: nn.Module) -> Sample | None:
        return self._preview(self._taught, module)

    def _preview(self, text: RunText | None, module: nn.Module) -> Sample | None:
        if text is None:
            return None
        module.eval()
        try:
            prompts = 1 if self._taught is None else 2
            seconds_max = seconds_after(time.perf_counter() - self._opened_s) / prompts
            return preview(self._run, text, module, seconds_max=seconds_max)
        except (DataError, UnsupportedError) as error:  # training does not depend on a sample
            log.warning("no sample: %s", error)
            return None
        finally:
            module.train()

    def validation_batches(self) -> Iterator[Batch]:
        """The same sequences at every evaluation and on every peer."""
        training = self._run.training
        for index in range(-(-training.evaluation_samples // training.batch)):
            yield self._batch_of(self._dataset.held_out_batch(index))

    def _batch_of(self, tokens: TokenBatch) -> Batch:
        model = self._spec.transformer
        if model is None or not self._run.has_examples:
            return Batch(*tensors_of(tokens))
        return ExampleBatch(*tensors_of(tokens), microbatch_tokens(model, None, on_cpu=True))


class _NoSampler:
    mean_length = 0.0

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        raise DataError("this node has no training data")

    def training_batch(self, step: int, index: int) -> TokenBatch:
        raise DataError("this node has no training data")

    def held_out_batch(self, index: int) -> TokenBatch:
        raise DataError("this node has no validation data")


def _divided(batches: Iterator[Batch], split: Splitter | None) -> Iterator[Batch]:
    for batch in batches:
        yield from split(batch) if split else (batch,)
