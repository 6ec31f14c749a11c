"""The Python API reference, from the signatures and docstrings of the names in `api_names`."""

from __future__ import annotations

import ast
import inspect
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import murmura
from docs.site.api_names import OFFERED

_LINE_MAX = 88


def page() -> Iterator[str]:
    yield "# Python API"
    yield (
        "`make reference` generates this page from the docstrings of the `murmura` package."
        " Start with the [guide](../own-loop.md). Members that the manual does not name are"
        " [internal](../contributing/extending.md#stable-names)."
    )
    for name, members in OFFERED.items():
        yield f"## murmura.{name}"
        definition = _definition(*murmura._WHERE[name])
        if isinstance(definition, ast.FunctionDef):
            yield from _function(f"murmura.{name}", definition)
        elif definition.name == name:
            yield from _class(definition, members)
        else:
            table = definition.name.removesuffix("Spec").lower()
            yield f"An averaging strategy. It takes the keys of [`[{table}]`](run-file.md#{table})."


def _definition(module: str, name: str) -> ast.FunctionDef | ast.ClassDef:
    """Read the source instead of importing it, which would need every extra."""
    path = Path(murmura.__file__).parent.joinpath(*module.split(".")[1:])
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    for node in reversed(ast.parse(path.read_text("utf-8")).body):
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name == name:
            return node
        if isinstance(node, ast.ImportFrom) and name in (alias.name for alias in node.names):
            return _definition(node.module or "", name)
    raise LookupError(f"{module} does not define {name}")


def _class(definition: ast.ClassDef, members: tuple[str, ...]) -> Iterator[str]:
    methods = {node.name: node for node in definition.body if isinstance(node, ast.FunctionDef)}
    attributes = dict(_attributes(definition))
    if "__init__" in members:
        yield _signature(f"murmura.{definition.name}", methods["__init__"])
    yield _markdown(definition)
    yield from (f"- `{name}`: {attributes[name]}" for name in members if name in attributes)
    for name in members:
        if name == "__init__" or name in attributes:
            continue
        if name not in methods or not ast.get_docstring(methods[name]):
            raise LookupError(f"{definition.name}.{name} is missing, or has no docstring")
        yield f"### {definition.name}.{name}"
        yield from _function(name, methods[name])


def _attributes(definition: ast.ClassDef) -> Iterator[tuple[str, str]]:
    """Yield each documented attribute of a class, with its docstring."""
    for node, following in itertools.pairwise(definition.body):
        match node, following:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                yield name, " ".join(text.split())


def _function(name: str, definition: ast.FunctionDef) -> Iterator[str]:
    yield _signature(name, definition)
    yield _markdown(definition)


def _signature(name: str, definition: ast.FunctionDef) -> str:
    result = ast.unparse(definition.returns) if definition.returns else "None"
    if {"property", "cached_property"} & set(map(ast.unparse, definition.decorator_list)):
        return f"```python\n{name}: {result}\n```"
    arguments = [text for text in _arguments(definition.args) if text not in ("self", "cls")]
    end = ")" if definition.name == "__init__" else f") -> {result}"
    text = f"{name}({', '.join(arguments)}{end}"
    if len(text) > _LINE_MAX:
        text = f"{name}(\n" + "".join(f"    {argument},\n" for argument in arguments) + end
    return f"```python\n{text}\n```"


def _arguments(node: ast.arguments) -> Iterator[str]:
    def written(argument: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*node.posonlyargs, *node.args]
    required = [None] * (len(positional) - len(node.defaults))
    yield from map(written, positional, [*required, *node.defaults])
    if node.vararg or node.kwonlyargs:
        yield f"*{ast.unparse(node.vararg)}" if node.vararg else "*"
    yield from map(written, node.kwonlyargs, node.kw_defaults)
    if node.kwarg:
        yield f"**{ast.unparse(node.kwarg)}"


def _markdown(definition: ast.FunctionDef | ast.ClassDef) -> str:
    """Turn the sections of a docstring, such as `Args:`, into lists."""

    def section(found: re.Match[str]) -> str:
        entries = re.split(r"\n(?=\S)", inspect.cleandoc("\n" + found[2]))
        items = (re.sub(r"^([\w*, ]+):", r"`\1`:", " ".join(entry.split())) for entry in entries)
        return f"\n\n{found[1].replace('Args', 'Arguments')}:\n\n" + "\n".join(
            f"- {i}" for i in items
        )

    text = ast.get_docstring(definition) or ""
    return re.sub(r"\n+(Args|Attributes|Raises|Returns):\n((?: +.*(?:\n(?= ))?)+)", section, text)
