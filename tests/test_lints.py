"""Rules for the product's code that ruff cannot limit to some packages.

An exception needs a reason, in a comment on the line of the use or on the line above it.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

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

WIRING_PACKAGES = ("agent", "features", "main")
LATE_ASSIGNMENT_REASON = re.compile(r"Set later: \w+ \w+")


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
    """Return the lines on which a component's module assigns to another object's attribute, and gives no reason.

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
    return select_unexplained(source, lines, LATE_ASSIGNMENT_REASON)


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
        f"{', '.join(places)}: nothing notices if this assignment is missing. Pass the value to the constructor, "
        "or explain the exception in a comment `# Set later: REASON`."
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
        ("joins.on_download = serve  # Set later: it refuses until then.", False),
    ],
)
def test_planted_assignment_to_another_object_is_found(source: str, is_found: bool) -> None:
    module = f"from swarmlet.agent.component import AgentComponent\n{source}"

    assert find_late_assignments(module) == ([2] if is_found else [])
