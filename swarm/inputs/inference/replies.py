"""Separate a chat model's streamed text into reasoning, answer and tool calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from murmura.swarm.inputs.data.chat import probes
from murmura.swarm.inputs.data.chat.adapt import END_THINK, THINK
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.examples.example import ToolCall
from murmura.swarm.inputs.inference.model import Codec, LanguageModel, Renderer
from murmura.swarm.inputs.inference.tool_calls import SYNTAXES, CallSyntax


class _Block(NamedTuple):
    opener: str
    closer: str
    is_reasoning: bool = True


_BLOCKS: Final = (
    _Block(THINK, END_THINK),
    _Block("[THINK]", "[/THINK]"),
    _Block("<seed:think>", "</seed:think>"),
    _Block("<|channel>thought", "<channel|>"),
    _Block("<|channel|>analysis<|message|>", "<|end|>"),
    _Block("<|channel|>commentary<|message|>", "<|end|>", is_reasoning=False),
    _Block("<|channel|>final<|message|>", "<|end|>", is_reasoning=False),
    _Block("to=self<|message|>", "<|eom|>"),
    _Block("to=user<|message|>", "<|eom|>", is_reasoning=False),
    _Block("<|content_thinking|>", "<|end_message|>"),
    _Block("<|content_text|>", "<|end_message|>", is_reasoning=False),
    _Block("<|START_THINKING|>", "<|END_THINKING|>"),
    _Block("<|START_RESPONSE|>", "<|END_RESPONSE|>", is_reasoning=False),
)
"""A block counts only before the first plain text, so an answer can mention these markers."""
_BETWEEN: Final = ("<|start|>assistant", "<|message_model|>", END_THINK)
_PLAIN: Final = _Block("", "", is_reasoning=False)


@dataclass(frozen=True, slots=True)
class Delta:
    """A part of a reply."""

    content: str = ""
    reasoning: str = ""
    calls: tuple[ToolCall, ...] = ()


def for_replies(model: LanguageModel) -> LanguageModel:
    """Return a model that knows its syntax of calls, and decodes the markers that are special tokens."""
    if model.render is None:
        return model
    syntax = call_syntax(model.render)
    return replace(model, codec=with_markers(model.codec, syntax), calls=syntax)


def with_markers(codec: Codec, syntax: CallSyntax | None = None) -> Codec:
    """Return a codec whose decoders keep the markers that a `ReplyParser` needs."""
    markups: list[Sequence[str]] = [(block.opener, block.closer, *_BETWEEN) for block in _BLOCKS]
    if syntax:
        markups.append(["".join((*syntax.openers, syntax.markup))])
    return codec.showing(markups)


def may_reason(prompt: str, is_token: Callable[[str], bool]) -> bool:
    """Tell whether a model has a token that opens reasoning, which this prompt has not ruled out."""
    ending = prompt.rstrip()
    if any(ending.endswith(b.closer if b.is_reasoning else b.opener) for b in _BLOCKS):
        return False
    openers = (block.opener for block in _BLOCKS if block.is_reasoning)
    return any(is_token("".join(opener.partition(">")[:2])) for opener in openers)


def call_syntax(render: Renderer) -> CallSyntax | None:
    """Return the syntax that recovers a call from a prompt, if the prompt also shows offered tools."""
    tool = probes.TOOL.replace(probes.TOOL_NAME, probes.CALL.name)
    try:
        offer = render((probes.USER,), (tool,))
        prompt = render((probes.USER, probes.CALLING, probes.RESULT), (tool,))
    except UnsupportedError:
        return None
    if probes.CALL.name not in offer:
        return None
    turn = prompt.partition(probes.USER.content)[2].partition(probes.RESULT.content)[0]
    # Where the message ends is unknown, but a call ends with a bracket.
    texts = [turn[: at + 1] for at, character in enumerate(turn[:512]) if character in "}]>"]
    expected = (replace(probes.CALL, id=""),)
    for syntax in SYNTAXES:
        marked = (text for text in texts if any(opener in text for opener in syntax.openers))
        if any(syntax.parse(text, (tool,))[1] == expected for text in marked):
            return syntax
    return None


class ReplyParser:
    """Gives the same reply however the text is split into pieces. Calls come with the last piece."""

    def __init__(
        self, prompt: str, syntax: CallSyntax | None = None, tools: Sequence[str] = ()
    ) -> None:
        self._syntax = syntax
        self._tools = tools
        self._call_openers = syntax.openers if syntax and tools else ()
        ending = prompt.rstrip()
        self._block = next((block for block in _BLOCKS if ending.endswith(block.opener)), None)
        """None before and between blocks."""
        self._strips = self._block is not None
        """The whitespace ahead is part of the markup."""
        self._calling = False
        self._held = ""

    def push(self, piece: str, *, final: bool = False, truncated: bool = False) -> Delta:
        """Return what is certain now. The calls of a truncated reply remain text."""
        self._held += piece
        content = reasoning = ""
        while not self._calling and (block := self._block or self._open(final)):
            text = self._read(block, final)
            if block.is_reasoning:
                reasoning += text
            else:
                content += text
            if self._block:
                break
        if not (final and self._calling and self._syntax):
            return Delta(content, reasoning)
        rest, calls = (self._held, ()) if truncated else self._syntax.parse(self._held, self._tools)
        return Delta(content + (f"\n{rest}" if rest and calls else rest), reasoning, calls)

    def _open(self, final: bool) -> _Block | None:
        """Enter the block that the held text starts, or return None until that is known."""
        text = self._held.lstrip()
        while marker := next(filter(text.startswith, _BETWEEN), ""):
            self._held = text = text.removeprefix(marker).lstrip()
            self._strips = True
        markers = (*(block.opener for block in _BLOCKS), *_BETWEEN, *self._call_openers)
        if block := next((block for block in _BLOCKS if text.startswith(block.opener)), None):
            self._held = text.removeprefix(block.opener)
            self._strips = block.is_reasoning
        elif final or not any(marker.startswith(text) for marker in markers):
            block = _PLAIN
        self._block = block
        return block

    def _read(self, block: _Block, final: bool) -> str:
        """Take the block's text up to its end, or as far as it cannot be part of its end."""
        text = self._held.lstrip() if self._strips else self._held
        self._strips = self._strips and not text
        ends = [*filter(None, [block.closer]), *(() if block.is_reasoning else self._call_openers)]
        if found := [(text.find(end), end) for end in ends if end in text]:
            at, end = min(found)
            before = text[:at].rstrip()
            self._block = None
            self._strips = True
            self._calling = end != block.closer
            self._held = text[len(before) if self._calling else at + len(end) :]
            return before
        if not ends or (final and not block.is_reasoning):
            self._held = ""
            return text
        tail = range(len(text) if final else max(0, len(text) - max(map(len, ends))), len(text))
        starts = (at for at in tail if any(end.startswith(text[at:]) for end in ends))
        certain = text[: next(starts, None)].rstrip()
        self._held = text[len(certain) :]
        return certain
