"""The import contracts see only `import` statements. These rules keep a module's name in a string from evading them.

A string may name a module of its own feature or package, to load it lazily, or a module of a lower layer. Features name
each other's modules only in `import` statements, where their order and their public modules are checked.
"""

import ast
import itertools
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

import swarmlet

PACKAGE = Path(swarmlet.__file__).parent
CONTRACTS = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
LAYERS = next(contract["layers"] for contract in CONTRACTS if contract.get("containers") == ["swarmlet"])
"""From the highest to the lowest."""

MODULE_NAME = re.compile(r"""["'](swarmlet(?:\.\w+)+)["':]""")
IMPORT_FUNCTION = re.compile(r"\b(import_module|load_module|__import__|run_module)\b")

STARTED_PROGRAMS = {("features/git/repository.py", "swarmlet.main.git_runner")}
"""Entry points that a lower layer starts in a new process."""
LOADERS = {
    "main/cli.py",  # the commands that features declare
    "cluster/duty.py",  # the modules that duties declare
    "main/features.py",  # the routes that features declare
    "api/route_modules.py",  # likewise
    "_util/loading.py",  # `load_module` itself
    "features/machines/providers/factory.py",  # the providers beside it
}
"""The files that may import a module whose name they compute."""


def find_evasions(file: str, source: str) -> Iterator[str]:
    """Describe each name of a module that the file may not load, and each import of a name that cannot be checked."""
    for name in MODULE_NAME.findall(source):
        if not _may_name(file, name) and (file, name) not in STARTED_PROGRAMS:
            yield f"{file} names {name}"
    if not IMPORT_FUNCTION.search(source):
        return
    for node in ast.walk(ast.parse(source)):
        argument = _find_imported_name(node)
        is_absolute = isinstance(argument, ast.Constant) and not str(argument.value).startswith(".")
        if argument is None:
            continue
        if is_absolute and not _may_name(file, argument.value) and (file, argument.value) in STARTED_PROGRAMS:
            yield f"{file} imports the program {argument.value}"
        elif not is_absolute and file not in LOADERS:
            yield f"{file} imports the computed name {ast.unparse(argument)}"


def _may_name(file: str, name: str) -> bool:
    own_parts = file.removesuffix(".py").split("/")
    parts = name.split(".")[1:]
    if parts[0] not in LAYERS:  # such as the unit `swarmlet.service`
        return True
    if parts[0] == "features":
        return own_parts[:2] == parts[:2]
    # The package's own `__main__` is above all layers.
    return own_parts[0] not in LAYERS or LAYERS.index(own_parts[0]) <= LAYERS.index(parts[0])


def _find_imported_name(node: ast.AST) -> ast.expr | None:
    """Return the argument that follows an import function, in its own call or in one such as `to_thread`."""
    if not isinstance(node, ast.Call):
        return None
    operands = [node.func, *node.args, *(keyword.value for keyword in node.keywords)]
    for function, argument in itertools.pairwise(operands):
        if IMPORT_FUNCTION.fullmatch(getattr(function, "id", None) or getattr(function, "attr", "")):
            return argument
    return None


def test_no_source_evades_the_layers_by_naming_a_module() -> None:
    evasions = []
    for path in PACKAGE.rglob("*.py"):
        evasions += find_evasions(path.relative_to(PACKAGE).as_posix(), path.read_text())

    assert evasions == []


@pytest.mark.parametrize(
    ("source", "is_evasion"),
    [
        ('import_module("swarmlet.main.cli")', True),
        ('import_module("swarmlet.main.git_runner")', True),
        ('Duty(modules=("swarmlet.features.images.store",))', True),
        ('importlib.import_module("swarmlet." + layer)', True),
        ('to_thread(import_module, "...main.cli", __package__)', True),
        ('to_thread(import_module, "swarmlet.features.git.follower")', False),
        ('load_module("swarmlet.api.openapi")', False),
    ],
)
def test_a_planted_evasion_is_found(source: str, is_evasion: bool) -> None:
    assert bool(list(find_evasions("features/git/repository.py", source))) is is_evasion
