"""Training examples, independent of the file they came from and of any model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.schema import Size

TEXT_MAX: Final = 16 << 20
"""Characters in one example."""
Text: TypeAlias = Annotated[str, Size(0, TEXT_MAX)]
Role: TypeAlias = Literal["system", "user", "assistant", "tool"]


@dataclass(frozen=True, slots=True)
class ToolCall:
    name: str
    arguments: Text
    """A JSON object."""
    id: str = ""


@dataclass(frozen=True, slots=True)
class Message:
    role: Role
    content: Text
    masked: bool = False
    """An assistant message that the model reads but does not learn."""
    reasoning: Text = ""
    """The assistant's reasoning, if the dataset has it in a field of its own."""
    tool_calls: tuple[ToolCall, ...] = ()
    tool_call_id: str = ""
    """The call that a tool message answers."""


@dataclass(frozen=True, slots=True)
class Conversation:
    """An optional system message, then turns. The last is an assistant message that is learned."""

    messages: tuple[Message, ...]
    tools: tuple[Text, ...] = ()
    """The tools on offer, each a JSON object in OpenAI's format."""
    rejected: tuple[Message, ...] = ()
    """In a preference pair: the same prompt with a worse answer."""

    @property
    def sides(self) -> tuple[Conversation, ...]:
        """The chosen and the rejected conversation of a pair; otherwise only this one."""
        if not self.rejected:
            return (self,)
        return Conversation(self.messages, self.tools), Conversation(self.rejected, self.tools)


@dataclass(frozen=True, slots=True)
class Passage:
    """A plain document, or a piece of a long one. All of it is learned."""

    text: Text
    continues: bool = False
    """The next passage belongs to the same document."""


Example: TypeAlias = Conversation | Passage


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a user's file."""

    file: str
    number: int

    def __str__(self) -> str:
        return f"{self.file}, line {self.number}"


@dataclass(frozen=True, slots=True)
class Record:
    """An example and its origin."""

    example: Example
    validation: bool = False
    """The dataset assigns it to its validation split."""
    source: str = ""
    """For messages, such as `faq.csv, line 3`. Never hashed or sent."""
    alternatives: tuple[str, ...] = ()
    """Further accepted answers, for scoring. Never hashed or sent."""
    first_line: Line | None = None
    """Where it begins, if it is running text over several lines."""
