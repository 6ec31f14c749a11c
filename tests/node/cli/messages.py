"""The strings of a module's source."""

import ast
from collections.abc import Iterator


def strings(node: ast.AST, *, is_doc: bool = False) -> Iterator[tuple[int, str, bool]]:
    """Yield (line, text, is_doc) for each string, with X in place of f-string fields."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value, is_doc
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.JoinedStr):
        parts = [part.value if isinstance(part, ast.Constant) else "X" for part in children]
        yield node.lineno, "".join(parts), False
        children = [part for part in children if not isinstance(part, ast.Constant)]
    for child in children:
        yield from strings(child, is_doc=isinstance(node, ast.Expr))
