"""Open the model behind `murmura chat` and `murmura serve`. Loads torch."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import cast

import torch
from torch import Tensor

from murmura.node.errors import ConfigError, NodeError, NotRunningError, file_error
from murmura.node.host.paths import Paths
from murmura.node.run.model import open_model
from murmura.node.run.snapshot import snapshot_path
from murmura.node.serving.stages import Stages, open_stages
from murmura.node.stored.experts import StoredExperts
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.example import Message
from murmura.swarm.expert_library.files import open_library
from murmura.swarm.expert_library.library import Library
from murmura.swarm.hosting.device import find_device
from murmura.swarm.hosting.errors import DeviceError
from murmura.swarm.huggingface.language_model import template_renderer
from murmura.swarm.inference.model import (
    LanguageModel,
    Renderer,
    RequestError,
    ScoringSession,
    Session,
)
from murmura.swarm.inference.replies import call_syntax, for_replies
from murmura.swarm.inference.text_model import TextModel
from murmura.swarm.kinds.models.registry import model_kind
from murmura.swarm.model_files.folder import ABOUT, has_template, is_library
from murmura.swarm.tokenizers.loading import load_tokenizer


@dataclass(frozen=True, slots=True)
class Source:
    model: LanguageModel
    name: str
    description: str
    """Describes the weights in use."""
    folder: Path | None = None
    """The directory of a Hugging Face model's tokenizer."""
    adapters: Path | None = None
    """A directory whose tokenizer files take precedence."""
    has_unused_template: bool = False
    """Trusting the template would give a chat format, or tools that the run's format lacks."""


def open_source(
    path: Path | None,
    paths: Paths,
    export: Callable[[Path], object],
    *,
    device: str,
    trust_template: bool,
    expert: str = "",
) -> Source:
    """Open an export, or without a path this node's run. Raises NodeError.

    Args:
      export: writes the run's current model.
      trust_template: execute the chat template even if it came from a run.
      expert: answers all prompts, in place of the router's choice.
    """
    with explained_errors("load", NodeError("there is not enough memory to load the model")):
        if (library := library_at(path, paths, device, expert)) is not None:
            source = _from_library(library)
        elif path is not None:
            source = _from_export(path, device)
            trust_template |= not is_from_run(path, paths)
        elif (stages := open_stages(paths)) is not None:
            source = _from_stages(stages)
        else:
            with snapshot_path(paths) as snapshot:
                export(snapshot)
                return _with_template(_from_export(snapshot, device), trust_template)
        return _with_template(source, trust_template)


def library_at(path: Path | None, paths: Paths, device: str, expert: str) -> Library | None:
    """Open exported experts, or without a path this node's. Return None for any other model."""
    if path is not None and is_library(path):
        library = open_library(path)
        library.model.module.to(find_device(device))
    elif path is None and (stored := StoredExperts.of(paths)) is not None:
        library = stored.library(device)
    elif expert:
        raise ConfigError("this model has no experts to choose from", "see `murmura help experts`")
    else:
        return None
    try:
        library.pin(expert)
    except RequestError as error:
        raise ConfigError(str(error)) from error
    return library


def is_from_run(path: Path, paths: Paths) -> bool:
    """Tell whether a model may have come from peers, so that its chat template is untrusted."""
    return path.resolve().is_relative_to(paths.state_dir.resolve()) or (path / ABOUT).exists()


@contextmanager
def explained_errors(verb: str, out_of_memory: NodeError) -> Iterator[None]:
    """Turn a failure to open or use a model into a NodeError."""
    try:
        yield
    except NotRunningError as error:
        raise NotRunningError(
            "no node is running, and there is no stored model",
            "name an exported model, or train one with `murmura run`",
        ) from error
    except (DataError, DeviceError) as error:
        raise ConfigError(str(error)) from error
    except (MemoryError, torch.OutOfMemoryError) as error:
        raise out_of_memory from error
    except OSError as error:
        raise file_error(error, f"cannot {verb} the model") from error


def _with_template(source: Source, trusted: bool) -> Source:
    model = source.model
    folder = source.folder
    adapters = source.adapters
    has_one = any(has_template(each) for each in (folder, adapters) if each)
    if folder and has_one and not (model.render and call_syntax(model.render)):
        if trusted:
            render = template_renderer(folder, adapters)
            if model.render:
                render = partial(_template_for_tools, model.render, render)
            model = replace(model, render=render)
        elif not model.render or "tools" in str(load_tokenizer(folder, adapters).chat_template):
            source = replace(source, has_unused_template=True)
    return replace(source, model=for_replies(model))


def _template_for_tools(
    trained: Renderer, template: Renderer, messages: Sequence[Message], tools: Sequence[str] = ()
) -> str:
    """Keep to the format of training, unless there are tools, which it cannot write."""
    has_tools = tools or any(message.tool_calls for message in messages)
    return (template if has_tools else trained)(messages, tools)


def _from_export(path: Path, device: str) -> Source:
    opened = open_model(path)
    opened.module.to(find_device(device))
    model = opened.language_model()
    lock = threading.Lock()
    step = opened.step if opened.run else None
    return Source(
        replace(model, open_session=lambda: _LocalSession(model.open_session(), lock, step)),
        opened.run or path.resolve().name,
        "local weights" if step is None else f"the weights of step {step:,}",
        *(() if isinstance(opened, TextModel) else (opened.folder, opened.adapters)),
    )


def _from_library(library: Library) -> Source:
    model = library.model
    description = f"routes among {', '.join(library.names())}"
    return Source(library.language_model(), model.run, description, model.folder, model.adapters)


def _from_stages(stages: Stages) -> Source:
    run = stages.run
    folder = Path(run.model.folder) if run.model.directory else None
    model = model_kind(run.model).language_model(stages.session, run.data.chat_format)
    return Source(model, run.name, "through the run's stages, whose hosts can read prompts", folder)


@dataclass(frozen=True, slots=True)
class _LocalSession:
    """Sessions take turns: one forward pass uses all cores, and some models keep state during it."""

    inner: Session
    lock: threading.Lock
    step: int | None

    def feed(self, tokens: Sequence[int]) -> Tensor:
        with self.lock:
            return self.inner.feed(tokens)

    def feed_each(self, tokens: Sequence[int]) -> Tensor:
        with self.lock:
            return cast("ScoringSession", self.inner).feed_each(tokens)

    def close(self) -> None:
        self.inner.close()
