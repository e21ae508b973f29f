"""The steps of the full tier. Each is a selection of tests, and a place to run them."""

import platform
import sys
from dataclasses import dataclass
from pathlib import Path

OTHER_RELEASE = "bookworm" if platform.freedesktop_os_release().get("VERSION_CODENAME") == "trixie" else "trixie"
OTHER_PYTHONS = ("3.11", "3.12", "3.14")
"""Those of Debian 12, Ubuntu 24.04 and Ubuntu 26.04. Debian 13 runs as the other release."""

RELEASE_PATHS = (
    "tests/node",
    "tests/e2e/test_processes.py",
    *(f"tests/system/test_{name}.py" for name in ("main_job", "faults", "containers", "pulls")),
)
"""The tests that depend on the version of Podman."""
ENGINE_CONTRACT = "tests/node/runtime/test_contract.py"
"""CI runs it on the other release."""
AGENT_NAMES = "access bootstrap ingress join libraries processes project_commands sealed_backups traffic"
AGENT_PATHS = tuple(f"tests/e2e/test_{name}.py" for name in AGENT_NAMES.split())
"""The tests of real agents that depend most on the version of Python."""


@dataclass(frozen=True)
class Suite:
    """One step of the tier."""

    name: str
    tiers: tuple[str, ...]
    is_alone: bool | None = None
    """Whether it has only the tests marked `alone`, or none of them. None selects both."""
    paths: tuple[str, ...] = ("tests",)
    excluded_paths: tuple[str, ...] = ()
    release: str | None = None
    python: str | None = None
    has_new_runc: bool = False

    @property
    def is_repetition(self) -> bool:
        """Whether it runs tests again on another release, Python or runc."""
        return self.release is not None or self.python is not None or self.has_new_runc

    def includes(self, module: str, tiers: set[str], is_alone: bool) -> bool:
        """Return whether a test belongs to the suite."""
        if tiers.isdisjoint(self.tiers) or self.is_alone not in (None, is_alone):
            return False
        return module not in self.excluded_paths and any(map(Path(module).is_relative_to, self.paths))

    def build_command(self) -> list[str]:
        """Return the command that starts pytest for the suite."""
        options = [f"--tier={tier}" for tier in self.tiers]
        if self.python is not None:
            interpreter = ["env", "PYTHONPATH=tools", sys.executable, "-m", "lab.pythons", self.python]
            return [*interpreter, "-m", "pytest", *options, "--timeout=600"]
        # faulthandler ends a worker whose test swallows pytest-timeout's signal.
        options += ["--strict-skips", "--timeout=1800", "-o", "faulthandler_timeout=1920"]
        if self.has_new_runc:
            script = 'SWARMLET_TEST_RUNC=$(PYTHONPATH=tools "$1" -m lab.conda_tools runc) exec "$@"'
            return ["sh", "-ec", script, "-", sys.executable, "-m", "pytest", *options]
        if self.release is None:
            return [sys.executable, "-m", "pytest", *options]
        return [
            *("scripts/distribution", self.release),
            *("sh", "-c", 'scripts/setup skopeo && exec "$@"', "-"),
            *("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"),
            *(".venv/bin/pytest", *options),
        ]


@dataclass(frozen=True)
class Unit:
    """Tests that run in order on one worker, and pass or fail together."""

    suite: Suite
    name: str
    """The module's path, and the number of the part if it has several: `tests/system/test_risks.py:2/30`."""
    test_count: int

    @property
    def module(self) -> str:
        return find_module(self.name)

    @property
    def key(self) -> tuple[str, str]:
        """Identifies the unit in the record and in the table of durations."""
        return self.suite.name, self.name


def find_module(name: str) -> str:
    """Return the path of the module of a unit's name or a test's id."""
    return name.partition(":")[0]


def _list_suites() -> list[Suite]:
    suites = [
        Suite("full", ("full",), is_alone=False),
        Suite("load", ("full",), is_alone=True),
        # Since version 1.2, which Ubuntu's updates have, runc refuses more and reports its failures differently.
        Suite("runc", ("cluster", "full"), paths=("tests/node/runtime",), has_new_runc=True),
        Suite(
            "debian",  # the name must be the same inside the other release
            ("fast", "cluster", "full"),
            paths=RELEASE_PATHS,
            excluded_paths=(ENGINE_CONTRACT,),
            release=OTHER_RELEASE,
        ),
    ]
    for version in OTHER_PYTHONS:
        suites.append(Suite(f"fast-{version}", ("fast",), python=version))
        suites.append(Suite(f"agents-{version}", ("cluster",), is_alone=False, paths=AGENT_PATHS, python=version))
    return suites


SUITES = {suite.name: suite for suite in _list_suites()}
"""By name, in the order in which they run."""
