"""Open the model behind `murmura chat` and `murmura serve`. Loads torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from murmura.node.commands.results.exported import open_export
from murmura.node.commands.results.opening import open_result
from murmura.node.errors import ConfigError, NodeError, NotRunningError, file_error
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.paths import Paths
from murmura.swarm.inputs.data.chat.template import Template
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.inference.model import Renderer, RequestError, Switches
from murmura.swarm.inputs.inference.replies import call_syntax, for_replies
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.inputs.model_files.folder import ABOUT, has_template, is_library
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.memory import is_out_of_memory


def open_source(
    path: Path | None,
    settings: EffectiveSettings,
    say: Callable[[str], None],
    *,
    trust_template: bool,
    expert: str = "",
    last: bool = False,
) -> Source:
    """Open an export, or without a path the result of this node's run. Raises NodeError.

    Args:
      trust_template: execute the chat template even if it came from a run.
      expert: answers all prompts, in place of the router's choice.
      last: see `open_result`.
    """
    with explained_errors("load", NodeError("there is not enough memory to load the model")):
        if path is None:
            with open_result(settings, say, last=last).open_model(expert) as source:
                return _with_template(source, trust_template)
        export = open_export(path, settings.config.device, expert)
        trusted = trust_template or not is_from_run(path, settings.paths)
        return _with_template(export.source(), trusted)


def is_from_run(path: Path, paths: Paths) -> bool:
    """Tell whether a model may have come from peers, so that its chat template is untrusted."""
    is_export = (path / ABOUT).exists() or is_library(path)
    return is_export or path.resolve().is_relative_to(paths.state_dir.resolve())


@contextmanager
def explained_errors(verb: str, out_of_memory: NodeError) -> Iterator[None]:
    """Turn a failure to open or use a model into a NodeError."""
    try:
        yield
    except NotRunningError as error:
        raise NotRunningError(
            "there is no stored model, and no node is training one",
            "name an exported model or one of `murmura runs`, or train with `murmura run`",
        ) from error
    except (DataError, DeviceError, RequestError) as error:
        raise ConfigError(str(error)) from error
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise out_of_memory from error
    except OSError as error:
        raise file_error(error, f"cannot {verb} the model") from error


def _with_template(source: Source, trusted: bool) -> Source:
    model = source.model
    folder = source.folder
    adapters = source.adapters
    if folder is None or not any(has_template(each) for each in (folder, adapters) if each):
        return replace(source, model=for_replies(model))
    template = Template(load_tokenizer(folder, adapters))
    if not (model.render and call_syntax(model.render)):
        if trusted:
            render: Renderer = partial(template.write, prompt=True)
            if model.render:
                render = partial(_template_for_tools, model.render, render)
            model = replace(model, render=render)
        elif not model.render or "tools" in str(template.tokenizer.chat_template):
            source = replace(source, has_unused_template=True)
    model = replace(model, renderer_for=partial(_switched_renderer, template, trusted))
    return replace(source, model=for_replies(model))


def _switched_renderer(template: Template, trusted: bool, switches: Switches) -> Renderer | None:
    used = [name for name in switches if name in str(template.tokenizer.chat_template)]
    if used and not trusted:
        raise RequestError(
            f"{used[0]} needs the model's chat template, which came from a run: if you trust its"
            " members, restart this command with --trust-chat-template"
        )
    return partial(template.write, prompt=True, switches=switches) if used else None


def _template_for_tools(
    trained: Renderer, template: Renderer, messages: Sequence[Message], tools: Sequence[str] = ()
) -> str:
    """Keep to the format of training, unless there are tools, which it cannot write."""
    has_tools = tools or any(message.tool_calls for message in messages)
    return (template if has_tools else trained)(messages, tools)
