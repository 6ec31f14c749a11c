"""Conversations made of placeholders, which show what a template writes around each text."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Final

from murmura.swarm.data.examples.example import Conversation, Message, ToolCall

SYSTEM: Final = Message("system", "MurmuraSystem")
USER: Final = Message("user", "MurmuraQuestion")
ANSWER: Final = Message("assistant", "MurmuraAnswer")
REASONED: Final = replace(ANSWER, reasoning="MurmuraReasoning")
CALL: Final = ToolCall("MurmuraName", '{"MurmuraKey": "MurmuraValue"}', id="MurmuraID")
CALLING: Final = Message("assistant", "", tool_calls=(CALL,))
RESULT: Final = Message("tool", "MurmuraResult", tool_call_id=CALL.id)
TOOL_NAME: Final = "MurmuraTool"
_PARAMETERS: Final = {"type": "object", "properties": {"x": {"type": "string", "description": "X"}}}
_FUNCTION: Final = {"name": TOOL_NAME, "description": "A probe", "parameters": _PARAMETERS}
TOOL: Final = json.dumps({"type": "function", "function": _FUNCTION})

REASONING: Final = Conversation((USER, REASONED))
REQUIRED: Final = (
    Conversation((USER, ANSWER, USER, ANSWER)),
    Conversation((SYSTEM, USER, ANSWER, USER, ANSWER)),
)
UNUSUAL_ORDERS: Final = (
    Conversation((USER, USER, ANSWER)),
    Conversation((USER, ANSWER, ANSWER)),
    Conversation((SYSTEM, ANSWER)),
    Conversation((ANSWER, USER, ANSWER)),
)
TOOL_CALL: Final = Conversation((USER, CALLING, RESULT, ANSWER))
TOOL_VARIANTS: Final = (
    Conversation((USER, ANSWER, USER, ANSWER), (TOOL, TOOL)),
    Conversation((SYSTEM, USER, ANSWER, USER, ANSWER), (TOOL,)),
    Conversation((USER, replace(CALLING, tool_calls=(CALL, CALL)), RESULT, RESULT, ANSWER)),
    Conversation((USER, replace(ANSWER, tool_calls=(CALL,)))),
    Conversation((USER, replace(CALLING, reasoning=REASONED.reasoning))),
    Conversation((USER, CALLING, RESULT, USER, ANSWER)),
)
