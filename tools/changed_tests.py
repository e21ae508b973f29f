"""Prints the tests that are nearest to the changes in this checkout, for `scripts/test --changed`.

The changes are those since the branch left `main`, committed or not. The selection is for quick feedback, and does not
try to find every test that a change could break.
"""

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

TESTS = Path("tests")
AGENT_DIRECTORIES = (TESTS / "e2e", TESTS / "system", TESTS / "vm")
"""Their tests start real agents, so they are selected only when they have changed themselves."""
IMPORTERS_MAX = 5
"""A module such as `model.ids` is imported by hundreds of tests, which would be the whole fast tier again."""
TESTS_OF_OTHER_FILES = {
    ".github": "test_release.py",
    "scripts": "test_scripts.py",
    "docs": "test_docs.py",
    "README.md": "test_docs.py",
    "CONTRIBUTING.md": "test_docs.py",
}
"""The test module for a file that is not Python, by the first component of its path."""


def list_changed_files(root: Path) -> list[Path]:
    """Return the files that were added, edited or deleted, relative to `root`."""

    def git(*arguments: str, check: bool = True) -> str:
        return subprocess.run(["git", *arguments], cwd=root, stdout=subprocess.PIPE, text=True, check=check).stdout

    # A shallow clone or a clone of another branch may have no `main`.
    base = git("merge-base", "HEAD", "main", check=False).strip() or "HEAD"
    tracked = git("diff", "--name-only", "--no-renames", "-z", base)
    untracked = git("ls-files", "--others", "--exclude-standard", "-z")
    return [Path(name) for name in (tracked + untracked).split("\0") if name]


def select_tests(root: Path, changed_files: Iterable[Path]) -> list[Path]:
    """Return the test modules for the changed files. All paths are relative to `root`."""
    selected: set[Path] = set()
    for file in changed_files:
        selected.update(_find_tests(root, file))
    return sorted(module for module in selected if (root / module).is_file())


def _find_tests(root: Path, file: Path) -> list[Path]:
    if file.suffix != ".py":
        name = TESTS_OF_OTHER_FILES.get(file.parts[0])
        return [TESTS / name] if name else []
    if file.is_relative_to(TESTS) and file.name.startswith("test_"):
        return [file]

    # `tests/` mirrors `swarmlet/`, and a helper module of the tests is beside its users.
    mirror = TESTS.joinpath(*file.parent.parts[1:])
    namesake = mirror / f"test_{file.name}"
    if (root / namesake).is_file():
        return [namesake]

    # Many modules are tested through their package, so look in ever wider directories.
    directories = [directory for directory in (mirror, *mirror.parents) if directory.is_relative_to(TESTS)]
    for directory in directories:
        importers = _find_importers(root, directory, file)
        if importers:
            return importers[:IMPORTERS_MAX]
        neighbours = sorted((root / directory).glob("test_*.py"))
        if neighbours and directory != TESTS:
            return [module.relative_to(root) for module in neighbours]
    return []


def _find_importers(root: Path, directory: Path, file: Path) -> list[Path]:
    """Return the test modules in and below a directory that import a Python file."""
    dotted_path = ".".join(file.with_suffix("").parts)
    module_name = dotted_path.removeprefix("tools.").removesuffix(".__init__")  # `tools/` is on the tests' path
    statement = re.compile(rf"^(from|import) {re.escape(module_name)}\s", re.MULTILINE)
    importers = []
    for path in sorted((root / directory).rglob("test_*.py")):
        module = path.relative_to(root)
        starts_agents = any(map(module.is_relative_to, AGENT_DIRECTORIES))
        if not starts_agents and statement.search(path.read_text()):
            importers.append(module)
    return importers


if __name__ == "__main__":
    for test_module in select_tests(Path.cwd(), list_changed_files(Path.cwd())):
        print(test_module)
