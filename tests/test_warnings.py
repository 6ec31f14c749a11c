"""A warning is no fix. Every warning, and every caveat in the manual, is listed with its reason.

If this fails for a new one that announces loss, exposure or a doubtful result, make the default safe
or refuse instead. Otherwise add its first words to the group in `warnings.toml` whose reason applies.
"""

import ast
import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
GROUPS = tomllib.loads(Path(__file__).with_name("warnings.toml").read_text())
RISK = re.compile(
    r"\b(loses?|losing|(is|are|be) lost|leaks?|reveals?|exposed|overwrites?|invents"
    r"|cannot detect)\b|\*\*\w+( [^ *]+){3}"
)
"""A word for loss or exposure, or at least four words in bold."""


def texts_in(node, constants):
    """Yield the sentences in a piece of code, with `{}` for what is filled in."""
    match node:
        case ast.Constant(value=str(text)):
            yield re.sub(r"%[-+.\d]*[adfgrs]", "{}", text)
        case ast.JoinedStr(values=parts):
            yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in parts)
        case ast.Name(id=name) if name in constants:
            yield from texts_in(constants[name], {})
        case ast.Expr(value=ast.Constant()):
            pass  # a docstring
        case _:
            for child in ast.iter_child_nodes(node):
                yield from texts_in(child, constants)


def is_warning(node):
    match node:
        case ast.Call(func=ast.Attribute(attr="append", value=target)):
            name = ast.unparse(target)
        case ast.Call(func=ast.Attribute(attr=name)) | ast.FunctionDef(name=name):
            pass
        case ast.Assign(targets=[target]) | ast.AugAssign(target=target):
            name = ast.unparse(target)
        case ast.Constant(value=str(text)) | ast.JoinedStr(values=[ast.Constant(value=text), *_]):
            return text.lower().startswith("warning: ")
        case _:
            return False
    return "warning" in name and name not in ("catch_warnings", "filterwarnings")


def warnings_in(source, place):
    """Yield each warning's sentences, or its place if it logs a text from elsewhere."""
    tree = ast.parse(source)
    constants = {
        (node.target if isinstance(node, ast.AnnAssign) else node.targets[0]).id: node.value
        for node in tree.body
        if isinstance(node, ast.AnnAssign | ast.Assign)
        and re.match(r"[A-Z_]+\b", ast.unparse(node))
    }
    for node in filter(is_warning, ast.walk(tree)):
        texts = [text.strip() for text in texts_in(node, constants)]
        sentences = [text for text in texts if re.search("[a-z]{2} [a-z]", text)]
        yield from sentences
        if isinstance(node, ast.Call) and node.func.attr == "warning" and not sentences:
            yield place


def caveats_in(page):
    """Yield the sentences that name a risk, or that are stressed."""
    prose = re.sub(r"(?s)```.*?```", "", page)
    prose = re.sub(r"\[([^]]*)]\([^)]*\)", r"\1", prose)
    for sentence in re.split(r"(?<=[.?])(?:\*\*)? +|\n|\|", prose):
        if RISK.search(sentence):
            yield sentence.replace("**", "").strip("- ")


@cache
def found(kind):
    if kind == "caveats":
        pages = [ROOT / "README.md", ROOT / "deploy/README.md", *ROOT.glob("docs/*.md")]
        return {text for page in pages for text in caveats_in(page.read_text())}
    files = [
        file
        for top in ("node", "swarm", "moe", "protocols")
        for file in ROOT.glob(f"{top}/**/*.py")
    ]
    sources = {str(file.relative_to(ROOT)): file.read_text() for file in files}
    return {
        text
        for place, source in sources.items()
        if "warning" in source.lower()
        for text in warnings_in(source, place)
    }


def listed(kind):
    return [start for group in GROUPS.values() for start in group.get(kind, ())]


@pytest.mark.parametrize("kind", ["warnings", "caveats"])
def test_each_is_listed(kind):
    assert sorted(text for text in found(kind) if not text.startswith((*listed(kind),))) == []


@pytest.mark.parametrize("kind", ["warnings", "caveats"])
def test_each_entry_stands_for_few_texts_that_still_exist(kind):
    counts = {start: sum(text.startswith(start) for text in found(kind)) for start in listed(kind)}
    assert {start: count for start, count in counts.items() if count not in (1, 2)} == {}
    assert all(group["reason"] for group in GROUPS.values())


def test_every_form_of_warning_and_caveat_is_found():
    source = """
LOST = "a constant text"
log.warning("logged for %s now", name)
log.warning("%s", error)
say(Topic.DATA.warning(LOST))
facts["warnings"].append(f"appended for {name}")
warnings += ["an added one"]
print("warning: printed directly")
def size_warning():
    'A docstring is none.'
    return "a returned one"
log.info("only a note")
"""
    assert set(warnings_in(source, "place.py")) == {
        *("a constant text", "logged for {} now", "place.py", "appended for {}"),
        *("an added one", "warning: printed directly", "a returned one"),
    }
    page = "It is fine. A crash loses [work](a.md). **Do not do this.** It is **short**."
    assert list(caveats_in(page)) == ["A crash loses work.", "Do not do this."]
