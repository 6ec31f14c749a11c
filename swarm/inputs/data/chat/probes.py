"""Conversations made of placeholders, which show what a template writes around each text."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Final

from murmura.swarm.inputs.data.examples.example import Conversation, Message, ToolCall

SYSTEM: Final = Message("system", "MurmuraSystem")
USER: Final = Message("user", "MurmuraQuestion")
ANSWER: Final = Message("assistant", "MurmuraAnswer")
REASONED: Final = replace(ANSWER, reasoning="MurmuraReasoning")
CALL_VALUE: Final = "MurmuraValue"
CALL: Final = ToolCall("MurmuraName", json.dumps({"MurmuraKey": CALL_VALUE}), id="MurmuraID")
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
_NO_ARGUMENTS: Final = replace(CALL, arguments="{}")
_VALUES: Final = {
    "MurmuraKey": 'a "b"\né',
    "MurmuraB": 7007,
    "MurmuraA": [True, {"x": 1.5}],
    "MurmuraC": False,
}
_MEMBERS: Final = {
    "x": {"type": "string", "description": "X", "enum": ["y", "z"]},
    "n": {"type": "integer", "default": 3},
    "list": {"type": "array", "items": _PARAMETERS},
    "object": _PARAMETERS,
}
_SCHEMA: Final = {"type": "object", "properties": _MEMBERS, "required": ["x"]}
_NESTED_TOOL: Final = json.dumps(
    {"type": "function", "function": _FUNCTION | {"parameters": _SCHEMA}}
)

TOOL_CALL: Final = Conversation((USER, CALLING, RESULT, ANSWER))
REASONED_CALL: Final = Conversation((USER, replace(CALLING, reasoning=REASONED.reasoning)))
TYPED_CALL: Final = Conversation(
    (USER, replace(CALLING, tool_calls=(replace(CALL, arguments=json.dumps(_VALUES)),)))
)
TOOL_VARIANTS: Final = (
    Conversation((USER, ANSWER, USER, ANSWER), (TOOL, _NESTED_TOOL)),
    Conversation((SYSTEM, USER, ANSWER, USER, ANSWER), (_NESTED_TOOL,)),
    Conversation((USER, replace(CALLING, tool_calls=(CALL, CALL)), RESULT, RESULT, ANSWER)),
    Conversation((USER, replace(ANSWER, tool_calls=(CALL,)))),
    REASONED_CALL,
    Conversation((USER, CALLING, RESULT, USER, ANSWER)),
    Conversation((USER, replace(CALLING, tool_calls=(_NO_ARGUMENTS,)))),
    Conversation((USER, replace(CALLING, tool_calls=(_NO_ARGUMENTS, CALL)))),
)
