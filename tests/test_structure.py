"""The rules for the package's structure that the import contracts in `pyproject.toml` cannot express."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

from feature_contracts import find_interface_violations, find_upward_imports
from swarmlet import features
from swarmlet.main.features import FEATURES


def test_no_modules_import_each_other_even_for_types() -> None:
    graph = grimp.build_graph("swarmlet", exclude_type_checking_imports=False, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}

    TopologicalSorter(imports).prepare()  # raises `CycleError`, which lists the modules


def test_every_folder_of_features_is_in_the_list_once() -> None:
    folders = {file.parent.name for file in Path(features.__file__).parent.glob("*/*.py")}

    listed = [feature.package for feature in FEATURES]

    assert sorted(listed) == sorted(f"swarmlet.features.{folder}" for folder in folders)


def a_graph(importer: str, imported: str) -> grimp.ImportGraph:
    graph = grimp.ImportGraph()
    for package in ("low", "high"):
        graph.add_module(package)
    graph.add_import(importer=importer, imported=imported)
    return graph


def test_a_planted_upward_import_by_a_command_is_found() -> None:
    graph = a_graph("low.commands", "high.endpoints")

    (violation,) = find_upward_imports(graph, ["low", "high"])

    assert violation.startswith("low.commands imports high.endpoints")
    assert find_upward_imports(graph, ["high", "low"]) == []


def test_a_planted_import_of_a_private_module_is_found() -> None:
    graph = a_graph("high.commands", "low.client_state")
    graph.add_import(importer="high.commands", imported="low.client")

    (violation,) = find_interface_violations(graph, {"low": ["client"]})

    assert violation.startswith("high.commands imports low.client_state")


def test_a_public_module_that_nothing_imports_is_found() -> None:
    graph = a_graph("high.commands", "low.client")

    (violation,) = find_interface_violations(graph, {"low": ["client", "views"]})

    assert "its module views" in violation


def test_no_feature_offers_its_handlers() -> None:
    for feature in FEATURES:
        assert [name for name in feature.public if "routes" in name.split(".")] == [], feature.package


def test_only_the_redactor_has_patterns_for_credentials() -> None:
    # A second redactor soon knows fewer forms than the first. These modules only parse values.
    parsers = {"client/failover.py", "model/spec.py", "node/tasks/private_values.py"}
    # These recognize the variables that need a password, and hide nothing.
    parsers |= {"features/templates/core/coolify.py", "model/template_passwords.py"}
    package = Path(features.__file__).parent.parent
    sign_of_credentials = re.compile(r"(?i)pass(word|wd|\|)|bearer|://.*\[\^.*@")
    modules = set()

    for file in package.rglob("*.py"):
        source = file.read_text()
        if not re.search(r"\bre\.(compile|sub)\(", source):
            continue
        for node in ast.walk(ast.parse(source)):
            is_pattern = isinstance(node, ast.Call) and ast.unparse(node.func) in ("re.compile", "re.sub")
            if is_pattern and sign_of_credentials.search(ast.unparse(node.args[0])):
                modules.add(str(file.relative_to(package)))

    assert modules == {"model/redaction.py", *parsers}
