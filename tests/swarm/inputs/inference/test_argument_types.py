"""Raw values of tool calls get the types of the whole JSON Schema."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.swarm.inputs.inference.tool_calls import SYNTAXES

SIZE = {"$ref": "#/$defs/Size"}
DEFINITIONS = {
    "Size": {"properties": {"x": {"type": "integer"}}},
    "a/b": {"anyOf": [{"$ref": "#/$defs/a~1b"}, {"type": "boolean"}]},
}
KEYWORDS = ["$ref", "anyOf", "const", "enum", "properties", "type", "x", "additionalProperties"]
SCHEMAS = st.recursive(
    st.sampled_from([None, 1, True, "#", "#/anyOf/0", "#/x", "integer"]),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(KEYWORDS), inner),
    max_leaves=8,
)


def argument(parameters, raw):
    tool = json.dumps({"type": "function", "function": {"name": "f", "parameters": parameters}})
    text = f"<tool_call><function=f><parameter=x>{raw}</parameter></function></tool_call>"
    _, (call,) = SYNTAXES[1].parse(text, [tool])
    return json.loads(call.arguments)["x"]


@pytest.mark.parametrize(
    ("schema", "raw", "value"),
    [
        (SIZE, '{"x": 4}', {"x": 4}),
        ({"allOf": [SIZE]}, "{}", {}),
        ({"anyOf": [SIZE, {"type": "null"}]}, "null", None),
        ({"$ref": "#/$defs/a~1b"}, "true", True),
        ({"enum": [1, 2]}, "2", 2),
        ({"enum": ["1", "2"]}, "2", "2"),
        ({"type": ["string", "integer"]}, "00731", "00731"),
        ({"type": ["string", "integer"]}, "+4930", "+4930"),
        ({"type": ["string", "integer"]}, "731", 731),
        ({"type": ["string", "number"]}, "3.10", "3.10"),
        ({"type": ["string", "number"]}, "nan", "nan"),
        ({"type": "integer"}, "007", 7),
        ({"const": 0.5}, "0.5", 0.5),
        ({"type": "string"}, "[1]", "[1]"),
        ({"$ref": "https://example.org/Size"}, "{}", "{}"),
    ],
)
def test_an_argument_has_the_type_of_its_schema(schema, raw, value):
    assert argument({"properties": {"x": schema}, "$defs": DEFINITIONS}, raw) == value


@pytest.mark.parametrize(
    "parameters", [SIZE, {"oneOf": [SIZE]}, {"additionalProperties": {"type": "number"}}]
)
def test_the_arguments_may_be_declared_indirectly(parameters):
    assert argument(parameters | {"$defs": DEFINITIONS}, "4") == 4


@given(SCHEMAS)
def test_any_schema_keeps_the_value(schema):
    assert argument(schema, "4") in (4, "4")
    assert argument({"properties": {"x": schema}}, "4") in (4, "4")
