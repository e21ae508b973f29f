"""Rules for the product's code that ruff cannot limit to some packages.

An exception needs a reason, in a comment on the line of the use or on the line above it.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import pytest

import swarmlet

PACKAGE = Path(swarmlet.__file__).parent

CLUSTER_CLOCK_PACKAGES = ("agent", "api", "features", "main/task_runner", "workloads")
CLIENT_FOLDERS = {"commands", "client"}
"""Their code runs on the user's machine, which has no other clock."""
HOST_CLOCK_REASON = re.compile(r"Host clock: \w+ \w+")
HOST_CLOCKS = {
    "time.time",
    "time.time_ns",
    "time.CLOCK_REALTIME",
    "datetime.datetime.now",
    "datetime.datetime.utcnow",
    "datetime.datetime.today",
    "datetime.date.today",
}
TIME_ARGUMENT_POSITIONS = {
    "time.gmtime": 0,
    "time.localtime": 0,
    "time.ctime": 0,
    "time.asctime": 0,
    "time.strftime": 1,
}
"""These functions read the host's clock unless they are given a time."""

STRICT_PATH_PACKAGES = (
    "agent",
    "cluster",
    "features/adoption",
    "features/backups",
    "features/images",
    "features/logs",
    "features/nodes",
    "features/secrets",
    "features/volumes",
    "main/task_runner",
    "node/runtime",
    "node/tasks",
    "workloads",
)
LENIENT_CHECK_REASON = re.compile(r"Lenient check: \w+ \w+")
LENIENT_METHODS = {"exists", "is_file", "is_dir", "is_symlink", "is_mount", "is_socket", "is_fifo"}
LENIENT_FUNCTIONS = {
    "os.access",
    "os.path.lexists",
    "os.path.isfile",
    "os.path.isdir",
    "os.path.islink",
    "os.path.ismount",
}
STRICT_PATHS = "swarmlet._util.strict_paths."

OWN_DECODING = re.compile(r"\.read_text\(|sys\.stdin\.read\(|utf-8-sig")
OWN_DECODING_REASON = re.compile(r"Not a user's file: \w+ \w+")

WIRING_PACKAGES = ("agent", "features", "main")
LATE_ASSIGNMENT_REASON = re.compile(r"Set later: \w+ \w+")

DEFAULT_REASON = re.compile(r"Optional: \w+ \w+")
DECLARATIONS = {
    "AgentParts",
    "ComposeKey",
    "Endpoint",
    "LeaderDuty",
    "NodeScorer",
    "OwnerReference",
    "SchedulerRules",
    "StackField",
    "TableColumn",
    "VersionedFeature",
}
"""The functions in these records describe the declared thing. The records do no work, so they depend on nothing."""


class DependencyTypes(NamedTuple):
    """The names of the product's types that do work for their user, rather than hold values."""

    interfaces: set[str]
    """`Callable`, its aliases, and protocols."""
    classes: set[str]
    """The classes without a base or a decorator, so neither records nor enumerations nor errors."""


def find_host_clock_uses(source: str) -> list[int]:
    """Return the lines that read the host's wall clock without a reason."""
    tree = ast.parse(source)
    imports = read_imports(tree)
    # One reason in the docstring covers a module, unless the next handler could hide behind it.
    has_handlers = "swarmlet.api.call.Call" in imports.values()
    if HOST_CLOCK_REASON.search(ast.get_docstring(tree) or "") and not has_handlers:
        return []
    lines = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            position = TIME_ARGUMENT_POSITIONS.get(resolve_name(node.func, imports))
            if position is not None and len(node.args) <= position:
                lines.add(node.lineno)
        elif isinstance(node, ast.Name | ast.Attribute) and resolve_name(node, imports) in HOST_CLOCKS:
            lines.add(node.lineno)
    return select_unexplained(source, lines, HOST_CLOCK_REASON)


def find_lenient_path_checks(source: str) -> list[int]:
    """Return the lines that would take an I/O error for an absent file, and give no reason."""
    tree = ast.parse(source)
    imports = read_imports(tree)
    lines = set()
    for node in ast.walk(tree):
        if not isinstance(node, ast.Name | ast.Attribute):
            continue
        name = resolve_name(node, imports)
        is_lenient = name in LENIENT_FUNCTIONS or ("." in name and name.rpartition(".")[2] in LENIENT_METHODS)
        if is_lenient and not name.startswith(STRICT_PATHS):
            lines.add(node.lineno)
    return select_unexplained(source, lines, LENIENT_CHECK_REASON)


def find_late_assignments(source: str) -> list[int]:
    """Return the lines on which a component's module assigns to another object's attribute.

    `configure` may pass settings to the component's own parts in that way.
    """
    tree = ast.parse(source)
    if "swarmlet.agent.component.AgentComponent" not in read_imports(tree).values():
        return []
    configuring: set[ast.AST] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and node.name == "configure":
            configuring.update(ast.walk(node))

    lines = set()
    for node in ast.walk(tree):
        targets = node.targets if isinstance(node, ast.Assign) else []
        for target in targets:
            if not isinstance(target, ast.Attribute):
                continue
            owner = resolve_name(target.value, {})
            is_setting = node in configuring and owner.startswith("self.")
            if owner != "self" and not is_setting:
                lines.add(node.lineno)
    return sorted(lines)


def find_dependency_types(sources: Iterable[str]) -> DependencyTypes:
    """Return the types that these modules define and that make a parameter a dependency."""
    types = DependencyTypes(interfaces={"Callable"}, classes=set())
    for source in sources:
        for node in ast.parse(source).body:
            if isinstance(node, ast.Assign) and isinstance(node.value, ast.Subscript):
                if ast.unparse(node.value.value) == "Callable":
                    types.interfaces.add(ast.unparse(node.targets[0]))
            elif isinstance(node, ast.ClassDef):
                if any(ast.unparse(base).startswith("Protocol") for base in node.bases):
                    types.interfaces.add(node.name)
                elif not node.bases and not node.decorator_list:
                    types.classes.add(node.name)
    return types


def find_default_dependencies(source: str, types: DependencyTypes) -> list[int]:
    """Return the lines that let an object be built without one of its dependencies, and give no reason."""
    lines = set()
    for owner in list_classes(source):
        if owner.name in DECLARATIONS:
            continue
        for member in owner.body:
            # A record may create its own parts, so only an interface makes a field a dependency.
            if isinstance(member, ast.AnnAssign) and member.value and is_one_of(member.annotation, types.interfaces):
                lines.add(member.lineno)
            elif isinstance(member, ast.FunctionDef) and member.name == "__init__":
                for parameter in list_parameters_with_defaults(member.args):
                    if is_one_of(parameter.annotation, types.interfaces | types.classes):
                        lines.add(parameter.lineno)
    return select_unexplained(source, lines, DEFAULT_REASON)


def find_empty_slots(source: str, types: DependencyTypes) -> list[int]:
    """Return the lines on which a constructor leaves a public interface for others to set, and gives no reason."""
    members: list[ast.stmt] = []
    for owner in list_classes(source):
        members += owner.body
    lines = set()
    for constructor in members:
        if not isinstance(constructor, ast.FunctionDef) or constructor.name != "__init__":
            continue
        parameters = {node.arg for node in ast.walk(constructor.args) if isinstance(node, ast.arg)}
        for node in ast.walk(constructor):
            if not isinstance(node, ast.AnnAssign) or not isinstance(node.target, ast.Attribute):
                continue
            is_placeholder = isinstance(node.value, ast.Constant | ast.Lambda | ast.Name)
            is_passed_in = isinstance(node.value, ast.Name) and node.value.id in parameters
            is_public = not node.target.attr.startswith("_")
            if is_public and is_placeholder and not is_passed_in and is_one_of(node.annotation, types.interfaces):
                lines.add(node.lineno)
    return select_unexplained(source, lines, LATE_ASSIGNMENT_REASON)


@lru_cache(maxsize=1)
def list_classes(source: str) -> list[ast.ClassDef]:
    return [node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]


def list_parameters_with_defaults(arguments: ast.arguments) -> list[ast.arg]:
    positional = arguments.posonlyargs + arguments.args
    keywords = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    optional_keywords = [parameter for parameter, default in keywords if default is not None]
    return positional[len(positional) - len(arguments.defaults) :] + optional_keywords


def is_one_of(annotation: ast.expr | None, names: set[str]) -> bool:
    """Return whether an annotation is one of these types, or a union with one. A table or list of them is neither."""
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        return is_one_of(ast.parse(annotation.value, mode="eval").body, names)
    if isinstance(annotation, ast.BinOp):
        return is_one_of(annotation.left, names) or is_one_of(annotation.right, names)
    if isinstance(annotation, ast.Subscript):
        return is_one_of(annotation.value, names)
    return annotation is not None and resolve_name(annotation, {}).rpartition(".")[2] in names


def read_imports(tree: ast.Module) -> dict[str, str]:
    """Return the full name of everything that a module imports, by its local name."""
    imports = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imports |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom):
            imports |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    return imports


def resolve_name(node: ast.expr, imports: dict[str, str]) -> str:
    """Return an expression's dotted name. A part that is not a name, such as a call, is empty."""
    if isinstance(node, ast.Attribute):
        return f"{resolve_name(node.value, imports)}.{node.attr}"
    return imports.get(node.id, node.id) if isinstance(node, ast.Name) else ""


def select_unexplained(source: str, numbers: set[int], reason: re.Pattern[str]) -> list[int]:
    lines = ["", *source.splitlines()]
    unexplained = []
    for number in sorted(numbers):
        previous_line = lines[number - 1].strip()
        is_explained_above = previous_line.startswith("#") and reason.search(previous_line)
        if not is_explained_above and not reason.search(lines[number]):
            unexplained.append(number)
    return unexplained


def list_modules(packages: tuple[str, ...]) -> Iterator[Path]:
    for package in packages:
        modules = sorted((PACKAGE / package).rglob("*.py"))
        assert modules, f"{package} has moved: update the list"
        yield from modules


def test_agent_code_uses_the_clusters_clock() -> None:
    places = []
    for module in list_modules(CLUSTER_CLOCK_PACKAGES):
        name = module.relative_to(PACKAGE)
        if CLIENT_FOLDERS.isdisjoint(name.with_suffix("").parts):
            places += [f"{name}:{line}" for line in find_host_clock_uses(module.read_text())]

    assert not places, (
        f"{', '.join(places)}: this host's clock may be wrong. Use `call.now()`, `term.now()` or `clocks.now()`, "
        "or explain the exception in a comment `# Host clock: REASON`."
    )


def test_code_that_keeps_data_does_not_take_an_error_for_an_absent_file() -> None:
    places = []
    for module in list_modules(STRICT_PATH_PACKAGES):
        name = module.relative_to(PACKAGE)
        places += [f"{name}:{line}" for line in find_lenient_path_checks(module.read_text())]

    assert not places, (
        f"{', '.join(places)}: this check returns False after an I/O error. Use `swarmlet._util.strict_paths`, "
        "or explain the exception in a comment `# Lenient check: REASON`."
    )


def test_commands_read_text_files_with_the_bounded_reader() -> None:
    places = []
    for module in list_modules(("features", "cli")):
        name = module.relative_to(PACKAGE)
        if not {"commands", "cli"}.isdisjoint(name.with_suffix("").parts):
            source = module.read_text()
            lines = {number for number, line in enumerate(source.splitlines(), 1) if OWN_DECODING.search(line)}
            places += [f"{name}:{line}" for line in select_unexplained(source, lines, OWN_DECODING_REASON)]

    assert not places, (
        f"{', '.join(places)}: this has no limit, and ignores a byte order mark. Use `swarmlet._util.text_files`, "
        "or explain the exception in a comment `# Not a user's file: REASON`."
    )


@pytest.mark.parametrize(
    "source",
    [
        "import time\nnow = time.time()",
        "import time\nclock = Clock(wall=time.time)",
        "import time as clock\nnow = clock.time_ns()",
        "from time import time\nnow = time()",
        "from datetime import UTC, datetime\nnow = datetime.now(UTC)",
        "import datetime\nday = datetime.date.today()",
        "import time\nname = time.strftime('%Y', time.gmtime())",
        "import time\nname = time.strftime('%Y')",
        "# Host clock:\nnow = time.time()",
        "first = time.time()  # Host clock: it explains only this line.\nsecond = time.time()",
        '"""Host clock: it covers no handler."""\nnow = time.time()\nfrom swarmlet.api.call import Call',
    ],
)
def test_planted_use_of_the_hosts_clock_is_found(source: str) -> None:
    assert find_host_clock_uses(source) == [2]


@pytest.mark.parametrize(
    "source",
    [
        "now = call.now() + time.monotonic() + loop.time()",
        "name = time.strftime('%Y', time.gmtime(call.now()))",
        "# Host clock: it is compared with a file's time.\nnow = time.time()",
        '"""Logs.\n\nHost clock: the runtime stamps lines with it.\n"""\nnow = time.time()',
    ],
)
def test_other_clocks_and_explained_uses_are_allowed(source: str) -> None:
    assert find_host_clock_uses(source) == []


@pytest.mark.parametrize(
    "source",
    [
        "\nis_new = not path.exists()",
        "\nis_new = not (directory / 'raft.db').is_file()",
        "\nfound = asyncio.to_thread(path.is_dir)",
        "from pathlib import Path\nfiles = filter(Path.exists, paths)",
        "import os\nfound = os.path.exists(path)",
        "from os.path import isdir\nfound = isdir(path)",
        "from os.path import exists\nfound = exists(path)",
        "import os\nfound = os.access(path, os.F_OK)",
        "# Lenient check:\nis_link = path.is_symlink()",
    ],
)
def test_planted_lenient_path_check_is_found(source: str) -> None:
    assert find_lenient_path_checks(source) == [2]


@pytest.mark.parametrize(
    "source",
    [
        "from swarmlet._util import strict_paths\nexists = strict_paths.exists(path)",
        "from swarmlet._util.strict_paths import is_dir\nfound = is_dir(path)",
        "found = path.exists()  # Lenient check: it only selects a message.",
    ],
)
def test_strict_and_explained_path_checks_are_allowed(source: str) -> None:
    assert find_lenient_path_checks(source) == []


def test_components_pass_dependencies_to_constructors() -> None:
    places = []
    for module in list_modules(WIRING_PACKAGES):
        name = module.relative_to(PACKAGE)
        places += [f"{name}:{line}" for line in find_late_assignments(module.read_text())]

    assert not places, (
        f"{', '.join(places)}: nothing notices if this assignment is missing. Pass the value to the constructor."
    )


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("self._logs.read_secrets = secrets.read", True),
        ("volumes.runner.writers = writers", True),
        ("agent.get(Other).count = self.count", True),
        ("def configure(self, config): other.size = config.size", True),
        ("def configure(self, config): self._archive.size = config.size", False),
        ("self._logs = logs", False),
        ("joins.on_download = serve  # Set later: it refuses until then.", True),
    ],
)
def test_planted_assignment_to_another_object_is_found(source: str, is_found: bool) -> None:
    module = f"from swarmlet.agent.component import AgentComponent\n{source}"

    assert find_late_assignments(module) == ([2] if is_found else [])


def test_no_dependency_has_a_default() -> None:
    sources = {module.relative_to(PACKAGE): module.read_text() for module in list_modules((".",))}
    types = find_dependency_types(sources.values())
    places = []
    for name, source in sources.items():
        lines = find_default_dependencies(source, types) + find_empty_slots(source, types)
        places += [f"{name}:{line}" for line in lines]

    assert not places, (
        f"{', '.join(places)}: nothing notices if this dependency is not passed. Make it a required parameter, or "
        "explain it in a comment: `# Optional: REASON` for a default, `# Set later: REASON` for an attribute."
    )


@pytest.mark.parametrize(
    ("member", "is_found"),
    [
        ("def __init__(self, clock: Callable[[], float] = time.time): ...", True),
        ("def __init__(self, *, memory: Budget | None = None): ...", True),
        ("def __init__(self, size: int, source: 'Source | None' = None): ...", True),
        ("on_use: Hook = ignore", True),
        ("def __init__(self): self.source: Source | None = None", True),
        ("def __init__(self): self.on_use: Hook = lambda: None", True),
        ("def __init__(self, memory: Budget | None, size: int = 1, *, hook: Hook): ...", False),
        ("def __init__(self, limits: Limits | None = None): ...", False),
        ("def __init__(self, hook: Hook): self.on_use: Hook = hook", False),
        ("def __init__(self): self.listeners: list[Hook] = []", False),
        ("memory: Budget = field(default_factory=Budget)", False),
        ("def __init__(self, hook: Hook = ignore): ...  # Optional: only the CLI shows progress.", False),
    ],
)
def test_planted_default_of_a_dependency_is_found(member: str, is_found: bool) -> None:
    definitions = "Hook = Callable[[], None]\nclass Source(Protocol): ...\nclass Budget: ...\nclass Limits(Struct): ..."
    types = find_dependency_types([definitions])
    module = f"class Planted:\n    {member}"

    assert find_default_dependencies(module, types) + find_empty_slots(module, types) == ([2] if is_found else [])
