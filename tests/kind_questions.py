"""Finds code that asks which kind of data or model a run has."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args, get_type_hints

from murmura.protocols.run import data, model
from murmura.protocols.run.kind import KindSettings

ROOT = Path(__file__).resolve().parent.parent
IMPLEMENT_KINDS = {
    "swarm/inputs/kinds/": "the implementations and their registries",
    "swarm/inputs/data/legacy/": "the frozen reader that three older data kinds share",
    "protocols/moe/settings.py": "the mode has different rules for its two kinds of model",
}


def _is_kind(value: object) -> bool:
    choices = get_args(value) or (value,)
    return all(isinstance(one, type) and issubclass(one, KindSettings) for one in choices)


_SETTINGS = {name for name, value in (vars(data) | vars(model)).items() if _is_kind(value)}
_IMPLEMENTATIONS = {"TextTask", "ClassificationTask", "TextModel", "TokenTextModel"} | {
    name
    for path in (ROOT / "swarm/inputs/kinds").rglob("*.py")
    for name in re.findall(r"class (\w+Kind)\b", path.read_text("utf-8"))
}
_TAGS = {
    tag
    for shape in get_args(data.DataSpec | model.ModelSpec)
    for tag in get_args(get_type_hints(shape)["kind"])
}
_MAY_ASK = re.compile(r"isinstance|issubclass|case |\.kind|type\(|__class__|attr\(|context\.feed")
"""Spares parsing the other files."""


def questions_in_product() -> Iterator[str]:
    for package in ("protocols", "swarm", "moe", "node", "murmura"):
        for path in sorted((ROOT / package).rglob("*.py")):
            where = path.relative_to(ROOT).as_posix()
            if not where.startswith(tuple(IMPLEMENT_KINDS)):
                yield from (f"{where}:{found}" for found in questions_in(path.read_text("utf-8")))


def questions_in(source: str) -> list[str]:
    """Return each question with its line number. A message may name the kind."""
    if not _MAY_ASK.search(source):
        return []
    nodes = list(ast.walk(ast.parse(source)))
    names = _Names(nodes)
    printed = {node.value for node in nodes if isinstance(node, ast.FormattedValue)}
    asking = (node for node in nodes if node not in printed and names.asks(node))
    return [f"{node.lineno}: {ast.unparse(node)}" for node in asking]


class _Names:
    """What one module calls the classes of kinds, and the settings of its run."""

    def __init__(self, nodes: list[ast.AST]) -> None:
        self._classes = _SETTINGS | _IMPLEMENTATIONS
        self._settings: set[str] = set()
        for node in nodes:
            match node:
                case ast.alias(name, str(alias)) if name in self._classes:
                    self._classes.add(alias)
                case ast.arg(name, ast.expr() as hint) if self._names_class(hint):
                    self._settings.add(name)
                case ast.Assign([target], value) | ast.NamedExpr(target, value):
                    if self._is_settings(value):
                        self._settings.add(ast.unparse(target))

    def asks(self, node: ast.AST) -> bool:
        match node:
            case ast.Call(ast.Name("isinstance" | "issubclass"), [subject, classes]):
                return self._names_class(classes) or self._is_table(subject)
            case ast.MatchClass(shape):
                return self._names_class(shape)
            case (
                ast.Call(ast.Name("type"), [subject])
                | ast.Call(ast.Name("hasattr"), [subject, _])
                | ast.Call(ast.Name("getattr"), [subject, _, _])
                | ast.Attribute(subject, "kind" | "__class__")
            ):
                return self._is_settings(subject)
            case ast.Compare(ast.Attribute(_, "kind"), _, [other]):
                return any(
                    isinstance(n, ast.Constant) and n.value in _TAGS for n in ast.walk(other)
                )
            case ast.Compare(ast.Call(ast.Name("type")), _, [other]):
                return self._names_class(other)
            case ast.Attribute(owner, "feed"):
                return ast.unparse(owner).endswith("context")
        return False

    def _names_class(self, node: ast.AST) -> bool:
        return not self._classes.isdisjoint(re.findall(r"\w+", ast.unparse(node)))

    def _is_table(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Attribute) and node.attr in ("data", "model")

    def _is_settings(self, node: ast.AST) -> bool:
        is_named = isinstance(node, ast.Name | ast.Attribute)
        return self._is_table(node) or (is_named and ast.unparse(node) in self._settings)


PACKAGES = ("protocols", "swarm", "moe", "node", "murmura")
