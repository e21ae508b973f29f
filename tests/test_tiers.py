"""The selection of tiers and areas, unexpected skips, and timeouts, on a small suite in a separate pytest process."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.cluster import ROOT
from tests.tiers import AGENT_DIRECTORIES, AREAS, TESTS, areas_of

SAMPLE = """
import pytest
from hypothesis import given, strategies

def test_plain(): ...

@given(strategies.none())
def test_property(value): ...

@pytest.mark.full
class TestVariants:
    def test_variant(self): ...

    @pytest.mark.cluster
    @pytest.mark.parametrize("size", ["small", pytest.param("large", marks=pytest.mark.full)])
    def test_representative(self, size): ...
"""
TROUBLE = """
import time
import pytest

def test_expected_skip(): pytest.skip("this machine is a node")
def test_unexpected_skip(): pytest.skip("there is no browser")

@pytest.mark.timeout(1, func_only=True)
def test_hang(): time.sleep(600)
"""
SLOW = """
import time
import pytest

pytestmark = pytest.mark.timeout(600)

def test_broken(): assert False
def test_slow(): time.sleep(600)
def test_late(): ...
"""
PLAIN = "def test_plain(): ..."
UNIMPORTABLE = "raise RuntimeError"


def run_suite(root: Path, sources: dict[str, str], *options: str) -> str:
    """Run test modules, given by their paths in `tests`, under this project's configuration, and return the output."""
    for name, source in sources.items():
        module = root / "tests" / name
        module.parent.mkdir(parents=True, exist_ok=True)
        module.write_text(source)
    for name in ("pyproject.toml", "tests/__init__.py", "tests/tiers.py"):
        shutil.copy(ROOT / name, root / name)
    command = [sys.executable, "-m", "pytest", "-v", *options]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False).stdout


def outcomes(root: Path, source: str, *options: str) -> dict[str, str]:
    """Run `source` as a test module, and return each test's outcome."""
    output = run_suite(root, {"network/test_sample.py": source}, *options)
    return dict(re.findall(r"::test_(\S+) (PASSED|FAILED|SKIPPED)", output))


@pytest.mark.parametrize(
    ("options", "selected"),
    [
        ("--tier=fast", {"plain", "property"}),
        ("--tier=cluster", {"representative[small]"}),
        ("--tier=full --area=network", {"property", "variant", "representative[large]"}),
        ("--area=api", set()),
    ],
)
def test_the_closest_marker_decides_the_tier(options: str, selected: set[str], tmp_path: Path) -> None:
    assert outcomes(tmp_path, SAMPLE, *options.split()) == dict.fromkeys(selected, "PASSED")


def test_an_unexpected_skip_and_a_hang_fail(tmp_path: Path) -> None:
    found = outcomes(tmp_path, TROUBLE, "--strict-skips")

    assert found == {"expected_skip": "SKIPPED", "unexpected_skip": "FAILED", "hang": "FAILED"}


def test_time_limit_skips_unfinished_tests_and_hides_no_earlier_failure(tmp_path: Path) -> None:
    found = outcomes(tmp_path, SLOW, "--strict-skips", "--time-limit=8")

    assert found == {"broken": "FAILED", "slow": "SKIPPED", "late": "SKIPPED"}


def test_every_module_of_real_agents_has_an_area() -> None:
    modules = [*TESTS.glob("e2e/test_*.py"), *TESTS.glob("system/test_*.py")]

    assert [str(path) for path in modules if len(areas_of(path)) < 2] == [], "add them to AREAS in tests/tiers.py"


def test_areas_name_only_packages_and_modules_that_exist() -> None:
    packages = {
        path.parent.name for pattern in ("*", "features/*") for path in ROOT.glob(f"swarmlet/{pattern}/__init__.py")
    }
    modules = {path.stem for directory in AGENT_DIRECTORIES for path in TESTS.glob(f"{directory}/test_*.py")}

    assert AREAS.keys() - packages == set()
    assert {f"test_{name}" for names in AREAS.values() for name in names.split()} - modules == set()


def test_an_area_selects_a_feature_and_its_real_agents_and_imports_nothing_else(tmp_path: Path) -> None:
    sources = {
        "features/volumes/core/test_plans.py": PLAIN,
        "e2e/test_volume_commands.py": PLAIN,
        "system/test_volume_faults.py": UNIMPORTABLE,
        "features/images/test_store.py": UNIMPORTABLE,
    }

    assert "= 2 passed in" in run_suite(tmp_path, sources, "--tier=fast", "--area=volumes")


def test_an_unmarked_system_test_is_in_the_cluster_tier(tmp_path: Path) -> None:
    assert "= 1 passed in" in run_suite(tmp_path, {"system/test_data.py": PLAIN}, "--tier=cluster")


def test_modules_that_share_a_cluster_run_on_one_worker(tmp_path: Path) -> None:
    sharing = f"import pytest\npytestmark = pytest.mark.shared_cluster\n{PLAIN}"
    sources = {"system/test_a.py": PLAIN, "system/test_b.py": sharing, "system/test_c.py": sharing}

    output = run_suite(tmp_path, sources, "--numprocesses=2")

    workers = {module: worker for worker, module in re.findall(r"\[(gw\d)\].* PASSED \S+test_(\w)\.py", output)}
    assert workers["b"] == workers["c"] != workers["a"]


def test_workers_report_the_cpu_time_of_modules(tmp_path: Path) -> None:
    busy = (
        "import time\ndef test_busy():\n    end = time.process_time() + 0.2\n    while time.process_time() < end: pass"
    )

    output = run_suite(tmp_path, {"node/test_busy.py": busy}, "--numprocesses=1", "--durations=1")

    (seconds,) = re.findall(r"([\d.]+)s tests/node/test_busy.py\n", output)
    assert float(seconds) >= 0.2


@pytest.mark.parametrize(("tier", "is_selected"), [("fast", False), ("cluster", True)])
def test_a_test_that_needs_root_is_in_the_cluster_tier(tmp_path: Path, tier: str, is_selected: bool) -> None:
    source = "import pytest\n\n@pytest.mark.root\ndef test_privileged(): ...\n"

    assert ("privileged" in outcomes(tmp_path, source, f"--tier={tier}")) is is_selected
