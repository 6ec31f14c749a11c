"""The arrows between packages, read from the imports of every module. Reasons are values: a failure explains itself."""

from __future__ import annotations

import ast
import functools
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Container, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import chain, pairwise
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.kind_questions import PACKAGES, questions_in, questions_in_product

ROOT = Path(__file__).resolve().parent.parent

DEVELOPMENT = ("testkit", "benchmarks", "tests")

MAY_IMPORT = {
    "protocols": {"protocols"},
    "swarm": {"protocols", "swarm"},
    "moe": {"protocols", "swarm", "moe"},
    "node": {"protocols", "swarm", "moe", "node"},
    "murmura": {"protocols", "swarm", "moe", "node", "murmura"},
}

MODES = {
    mode: (f"protocols/{mode}/", f"swarm/{mode}/", f"node/commands/demo/scenarios/{mode}/")
    for mode in ("pipeline", "gossip", "collective", "moe", "routed")
}
MODES["moe"] += ("moe/",)
"""The directories of one mode each. Everything else is shared."""

STANDS_ON = {
    "moe": {"gossip": "what is not an expert is kept together by gossip between the trainers"}
}
"""Modes that use another one, each with its reason."""

KNOWS_MODES = {
    "node/commands/create/link.py": "the link decides gossip's interval, and how stages exchange rows",
    "node/commands/create/stage_copies.py": "a new pipeline gets copies of its stages, or is refused",
    "node/commands/create/fitting.py": "a model that fits no single machine is split into pipeline stages",
    "node/commands/create/remote_experts.py": "a new run waits for enough machines to hold its experts",
    "node/modes.py": "the registry: one line per mode",
    "node/commands/report/measure.py": "a report times a round of the mode that new runs use",
    "node/commands/script/experts.py": "servers and layers of the Python API are a mode's",
    "node/commands/script/optimizer.py": "a strategy of the Python API is a mode's table",
}

ONLY_IN = {
    "hivemind": (
        "node/machine/dht/process/",
        "it and libp2p register the same protobuf symbol; it is large",
    ),
    "libp2p": (
        "node/machine/light/",
        "it and hivemind register the same protobuf symbol; it is slow to import",
    ),
    "quart": ("node/http/", "it is loaded only where the settings want HTTP"),
    "quart_trio": ("node/http/", "it is loaded only where the settings want HTTP"),
    "hypercorn": ("node/http/", "it is loaded only where the settings want HTTP"),
    "prometheus_client": ("node/http/", "metrics are read from the status, in one place"),
    "asyncio": ("node/machine/dht/process/", "the daemon has one event loop, and it is trio's"),
}

NEVER = {
    "pickle": "it can run code that a peer sent",
    "marshal": "it can run code that a peer sent",
    "shelve": "it is pickle in a file",
    "dill": "it is pickle",
    "cloudpickle": "it is pickle",
}

LOWEST_FIRST = {
    "node": "machine stored http daemon commands",
    "swarm": "runtime inputs training results whole_model collective gossip pipeline routed",
    "swarm/inputs": "model_files models hub files tokenizers data inference huggingface kinds",
    "moe": "planning huggingface calls trunk storage checks placement result",
    "protocols/pipeline": "steps members routing consensus recovery copies audits",
}
"""All subpackages of each package."""

PURE = ("trio", "torch", "hivemind", "libp2p", "asyncio", "socket", "numpy")


def _imported_names(path: Path) -> Iterator[tuple[str, str]]:
    """Yield (module, name) for each `from module import name`, and (module, "") for `import module`."""
    for node in _import_statements(path):
        if isinstance(node, ast.Import):
            yield from ((alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((node.module, alias.name) for alias in node.names)


def _imports(path: Path, modules: Container[str] = ()) -> Iterator[str]:
    """Yield what a file imports, named by directory: `node.commands.cli` for `murmura.node.commands.cli`.

    `from package import name` yields the submodule if it is among `modules`.
    """
    for imported, name in _imported_names(path):
        module = imported.removeprefix("murmura.")
        yield f"{module}.{name}" if f"{module}.{name}" in modules else module


@functools.cache
def _import_statements(path: Path) -> list[ast.AST]:
    """Caching whole trees would slow down garbage collection in all later tests."""
    nodes = ast.walk(_parsed(path))
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


def _parsed(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


def _modules(*packages: str) -> list[Path]:
    """Return the source files; `rglob` does not follow the links in `murmura/`."""
    return [path for package in packages for path in sorted((ROOT / package).rglob("*.py"))]


def _name_of(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def test_no_module_imports_a_package_by_its_directory() -> None:
    """A user's own `moe.py` would be imported in its place."""
    for path in _modules(*PACKAGES, "benchmarks", "examples", "testkit"):
        for module, _ in _imported_names(path):
            assert module.partition(".")[0] not in set(PACKAGES) - {"murmura"}, f"{path}: {module}"


def test_every_imported_library_is_declared_with_version_bounds() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = [v for k, v in project["optional-dependencies"].items() if k not in ("dev", "deploy")]
    declared = set()
    for requirement in map(Requirement, chain(project["dependencies"], *extras)):
        assert {">=", "=="} & {bound.operator for bound in requirement.specifier}, requirement
        declared.add(requirement.name.replace("-", "_"))
    imported = {name.partition(".")[0] for path in _modules(*PACKAGES) for name in _imports(path)}
    libraries = imported - sys.stdlib_module_names - set(PACKAGES)
    distributions = {"google": "protobuf", "sklearn": "scikit_learn", "yaml": "pyyaml"}
    assert {distributions.get(name, name) for name in libraries} <= declared


@pytest.mark.parametrize("package", PACKAGES)
def test_no_arrow_points_back(package: str) -> None:
    for path in _modules(package):
        for name in _imports(path):
            top = name.partition(".")[0]
            if top in PACKAGES or top in DEVELOPMENT:
                assert top in MAY_IMPORT[package], f"{path.relative_to(ROOT)} imports {name}"


def test_shared_packages_know_no_mode_and_no_mode_another() -> None:
    for path in _modules("protocols", "swarm", "moe", "node"):
        where = path.relative_to(ROOT).as_posix()
        if where in KNOWS_MODES:
            continue
        for name in _imports(path):
            for mode, packages in MODES.items():
                target = name.replace(".", "/") + "/"
                if not target.startswith(packages) or where.startswith(packages):
                    continue
                ours = next((m for m, own in MODES.items() if where.startswith(own)), "")
                assert mode in STANDS_ON.get(ours, {}), (
                    f"{where} imports {name}, of the mode {mode}"
                )


def test_no_two_folders_import_each_other() -> None:
    """Types count, too. The files of a folder itself are one place, those of each folder in it another."""
    folders = {_name_of(path): path.parent for path in _modules(*PACKAGES)}
    stands_on: dict[Path, dict[Path, str]] = {}
    for path in _modules(*PACKAGES):
        for name in _imports(path, folders):
            if folders.get(name, path.parent) != path.parent:
                stands_on.setdefault(path.parent, {})[folders[name]] = (
                    f"{path.relative_to(ROOT)} imports {name}"
                )
    _assert_no_cycle(stands_on)


def test_no_packages_form_a_cycle() -> None:
    """A package counts with everything below it, against its siblings."""
    folders = {_name_of(path): path.parent.relative_to(ROOT).parts for path in _modules(*PACKAGES)}
    stands_on: dict[Path, dict[Path, str]] = defaultdict(dict)
    for path in _modules(*PACKAGES):
        for name in _imports(path, folders):
            parent = Path()
            for ours, theirs in zip(folders[_name_of(path)], folders.get(name, ()), strict=False):
                if ours != theirs:
                    stands_on[parent / ours][parent / theirs] = f"{_name_of(path)} imports {name}"
                    break
                parent /= ours
    _assert_no_cycle(stands_on)


def _assert_no_cycle(stands_on: dict[Path, dict[Path, str]]) -> None:
    try:
        TopologicalSorter(stands_on).prepare()
    except CycleError as error:
        circle = error.args[1][::-1]
        pytest.fail("; ".join(stands_on[one][other] for one, other in pairwise(circle)))


@pytest.mark.parametrize("package", LOWEST_FIRST)
def test_each_layer_imports_only_those_below(package: str) -> None:
    layers = LOWEST_FIRST[package].split()
    assert {path.parent.name for path in ROOT.glob(f"{package}/*/__init__.py")} == set(layers)
    names = [f"{package}.{layer}".replace("/", ".") for layer in layers]
    for level, layer in enumerate(layers):
        above = tuple(f"{name}." for name in names[level + 1 :])
        for path in _modules(f"{package}/{layer}"):
            for name in _imports(path, names):
                assert not f"{name}.".startswith(above), f"{_name_of(path)} imports {name}"


def test_the_shared_modules_of_node_import_no_layer() -> None:
    layers = [f"node.{layer}" for layer in LOWEST_FIRST["node"].split()]
    for path in ROOT.glob("node/*.py"):
        for name in _imports(path, layers):
            assert not name.startswith(tuple(layers)), f"{_name_of(path)} imports {name}"


def test_each_process_imports_only_its_own_library() -> None:
    for path in _modules(*PACKAGES):
        where = path.relative_to(ROOT).as_posix()
        for name in _imports(path):
            folder, reason = ONLY_IN.get(name.partition(".")[0], ("", ""))
            assert where.startswith(folder), f"{where} imports {name}: {reason}"


def test_nothing_that_can_run_foreign_code_is_imported() -> None:
    for path in _modules(*PACKAGES, "benchmarks"):
        for name in _imports(path):
            top = name.partition(".")[0]
            assert top not in NEVER, f"{path.relative_to(ROOT)} imports {name}: {NEVER[top]}"


def test_no_module_calls_torch_load_or_eval() -> None:
    for path in _modules(*PACKAGES, "benchmarks"):
        if not re.search(r"\b(load|eval|exec)\b", path.read_text("utf-8")):
            continue  # spares parsing most files
        for node in ast.walk(_parsed(path)):
            if not isinstance(node, ast.Call):
                continue
            called = ast.unparse(node.func)
            assert called not in ("torch.load", "eval", "exec"), (
                f"{path.relative_to(ROOT)}: {called}"
            )


def test_protocols_load_without_event_loop_tensors_or_sockets() -> None:
    names = [
        path.relative_to(ROOT).with_suffix("").as_posix().replace("/", ".")
        for path in _modules("protocols")
    ]
    program = (
        "import importlib, sys\n"
        f"for name in {names!r}: importlib.import_module('murmura.' + name.removesuffix('.__init__'))\n"
        f"print(*[name for name in {PURE!r} if name in sys.modules])\n"
    )
    shown = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT
    ).stdout
    assert shown.split() == [], f"protocols/ pulls in {shown}"


def test_only_their_implementations_ask_for_the_kind_of_data_or_model() -> None:
    """Declare a property in `protocols/run`, or add a method to the kinds in `swarm/inputs/kinds`."""
    assert list(questions_in_product()) == []


def test_only_the_run_and_the_objectives_ask_which_objective_it_is() -> None:
    """Declare a property in `protocols/run/objective.py`, or add a method to `ObjectiveKind`."""
    question = re.compile(
        r"teaches_preferences|import .*\b(Dpo|Rehearsing)\b|swarm\.training\.preferences"
    )
    paths = _modules(*PACKAGES)
    asking = {path.parent for path in paths if question.search(path.read_text("utf-8"))}
    assert asking == {
        ROOT / "protocols/run",
        ROOT / "swarm/training/objectives",
        ROOT / "swarm/training/preferences",
    }


@pytest.mark.parametrize(
    "code",
    [
        "isinstance(x, ShardsSpec)",
        "assert isinstance(x, int | settings.HuggingFaceSpec)",
        "isinstance(x, (int, LayeredModelSpec))",
        "isinstance(run.data, SomeUnion)",
        "from m import MlpSpec as Small\nisinstance(x, Small)",
        "issubclass(x, TextSpec)",
        "isinstance(task, TextTask)",
        "isinstance(data_kind(x), ShardsKind)",
        "match x:\n case OwnDataSpec(): pass",
        "match run.model.kind:\n case 'mlp': pass",
        "run.data.kind == wanted",
        "x.kind in ('mlp', 'convnet')",
        "BY_KIND[self._run.model.kind]",
        "BY_TYPE[type(run.data)]",
        "type(x) is DigitsSpec",
        "run.model.__class__",
        "hasattr(run.data, 'hub')",
        "x = run.model\ngetattr(x, 'lora', None)",
        "def f(x: DataSpec): return getattr(x, 'hub', '')",
        "self._context.feed is None",
    ],
)
def test_each_way_to_ask_for_a_kind_is_found(code: str) -> None:
    assert questions_in(code)


@pytest.mark.parametrize(
    "code",
    [
        "f'cannot split {run.model.kind!r}'",
        "call.kind == 'forward'",
        "isinstance(run.optimizer, AdamWSpec)",
        "getattr(run.model, key)",
    ],
)
def test_messages_and_other_types_are_not_questions_for_a_kind(code: str) -> None:
    assert not questions_in(code)


def test_few_modules_know_the_older_data_kinds() -> None:
    """New code takes a `RunText`, so that the older kinds stay in one package."""
    importers = {
        path.relative_to(ROOT).as_posix()
        for path in _modules("swarm", "moe")
        if "legacy" not in path.parts
        and any(name.startswith("swarm.inputs.data.legacy") for name in _imports(path))
    }
    assert importers == {
        "swarm/inputs/kinds/data/legacy.py",
        "swarm/training/learner/preview.py",
        "swarm/pipeline/trainer/data.py",
    }


def test_the_machine_does_not_know_its_run() -> None:
    """It may call members, and read the time in their public status."""
    allowed = (
        "node.machine",
        "node.errors",
        "node.exit_codes",
        "node.services",
        "protocols.run.public",
    )
    for path in _modules("node/machine"):
        for name in _imports(path):
            if name.startswith(("node.", "protocols.run", "swarm.mode")):
                assert name.startswith(allowed), f"{path.relative_to(ROOT)} imports {name}"


def test_only_entry_points_import_the_composition_root() -> None:
    importers = {
        path.relative_to(ROOT).as_posix()
        for path in _modules("node")
        if path.parent.name != "assembly"
        and any(name.startswith("node.daemon.assembly") for name in _imports(path))
    }
    assert importers == {"node/commands/cli/commands/run.py", "node/commands/script/join.py"}


def test_calls_between_peers_are_declared() -> None:
    """An `Rpc` decodes each message and blames its sender, which a bare call leaves to its user."""
    for path in _modules(*PACKAGES):
        if path.parent != ROOT / "swarm/runtime/calls":
            bare = re.search(r"caller\.(call|cast|cast_nowait)\(", path.read_text("utf-8"))
            assert not bare, f"{path.relative_to(ROOT)} uses {bare[0]}"


def test_tests_and_benchmarks_share_code_only_through_the_test_kit() -> None:
    """The tests of the benchmarks import their subject."""
    for package in DEVELOPMENT:
        for path in _modules(package):
            allowed = {package, "testkit"}
            if path.is_relative_to(ROOT / "tests/benchmarks"):
                allowed.add("benchmarks")
            imported = {name.partition(".")[0] for name in _imports(path)}
            assert imported.intersection(DEVELOPMENT) <= allowed, path.relative_to(ROOT)


def test_no_test_module_is_imported() -> None:
    paths = _modules("tests")
    tests = {_name_of(path) for path in paths if path.name.startswith(("test_", "cases_"))}
    for path in paths:
        assert not tests.intersection(_imports(path, tests)), path.relative_to(ROOT)
