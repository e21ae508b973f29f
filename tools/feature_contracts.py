"""Import contracts between features, which `lint-imports` loads through `pyproject.toml`.

Both read `swarmlet.main.features`, so the order and the public modules are each written down once. They check only
direct imports: the core imports no feature, so no chain leads from one feature to another through it.
"""

from collections.abc import Iterator, Mapping, Sequence

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output
from importlinter.application.contract_utils import AlertLevel, remove_ignored_imports

from swarmlet.main.features import FEATURES


class _FeatureContract(Contract):
    def render_broken_contract(self, check: ContractCheck) -> None:
        for violation in check.metadata["violations"]:
            output.print_error(violation, bold=False)
        output.new_line()


class FeatureOrder(_FeatureContract):
    """A feature imports only from the features before it."""

    ignore_imports = fields.SetField(subfield=fields.ImportExpressionField(), required=False)

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        remove_ignored_imports(graph, self.ignore_imports, AlertLevel.ERROR)
        violations = find_upward_imports(graph, [feature.package for feature in FEATURES])
        return ContractCheck(kept=not violations, metadata={"violations": violations})


class PublicModules(_FeatureContract):
    """Code outside a feature imports only its public modules, and each of those is in use."""

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        violations = find_interface_violations(graph, {feature.package: feature.public for feature in FEATURES})
        return ContractCheck(kept=not violations, metadata={"violations": violations})


def find_upward_imports(graph: ImportGraph, packages: Sequence[str]) -> list[str]:
    """Describe each import of a feature by one that comes before it in `packages`."""
    violations = []
    for position, package in enumerate(packages):
        for importer, imported in _list_imports_into(graph, package):
            if any(_is_within(importer, earlier) for earlier in packages[:position]):
                violations.append(
                    f"{importer} imports {imported}, whose feature comes later in main/features.py. "
                    "Move the importing code to a later feature, or the imported code to an earlier one."
                )
    return violations


def find_interface_violations(graph: ImportGraph, public_by_package: Mapping[str, Sequence[str]]) -> list[str]:
    """Describe each import of a private module from outside its feature, and each unused public name."""
    violations = []
    for package, public in public_by_package.items():
        unused = set(public)
        for importer, imported in _list_imports_into(graph, package):
            matches = {name for name in public if _is_within(imported, f"{package}.{name}")}
            unused -= matches
            is_declaration = (importer, imported) == ("swarmlet.main.features", f"{package}.feature")
            if not matches and not is_declaration:
                violations.append(
                    f"{importer} imports {imported}, which is private. "
                    f"Use a module that {package}.feature lists in `public`, or add this one there. "
                    "Routes stay private: move the code that you need out of them."
                )
        for name in sorted(unused):
            violations.append(f"Nothing outside {package} imports its module {name}. Remove it from `public`.")
    return violations


def _list_imports_into(graph: ImportGraph, package: str) -> Iterator[tuple[str, str]]:
    """Yield the importer and the imported module of each import that enters a package."""
    for imported in sorted({package, *graph.find_descendants(package)}):
        for importer in sorted(graph.find_modules_that_directly_import(imported)):
            if not _is_within(importer, package):
                yield importer, imported


def _is_within(module: str, package: str) -> bool:
    return module == package or module.startswith(f"{package}.")
