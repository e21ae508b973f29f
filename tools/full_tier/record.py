"""The results of the full tier so far, the code that they ran on, and the choice of the units to run next.

The record is a text file with a line for each result. A unit's last line counts, and an incomplete line does not.

A fix must not start the tier again, so a pass still counts after the code has changed, as a pass *on earlier code*.
It does not count after the unit's own module has changed, because it was then a pass of other tests.
"""

import hashlib
import os
import subprocess
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from enum import StrEnum
from functools import cache
from pathlib import Path

from full_tier.durations import TABLE
from full_tier.suites import Unit

PATH_VARIABLE = "SWARMLET_TEST_RECORD"
DEFAULT_PATH = ".full-tier.tsv"
HEADER = "# outcome\tsuite\tunit\tseconds\tended at\tcommit\thash of the checkout\thash of the module\n"
CHANGING = "changing"
"""In place of the checkout's hash, if files were edited while the unit ran."""


class Outcome(StrEnum):
    PASSED = "passed"
    SKIPPED = "skipped"
    """All its tests have ended and none has failed, but some cannot run on this machine."""
    FAILED = "failed"


@dataclass(frozen=True)
class Code:
    """The state of the checkout."""

    commit: str
    """Ends in `+` if there are uncommitted changes."""
    digest: str
    file_digests: dict[str, str]


@dataclass(frozen=True)
class Result:
    """One line of the record."""

    outcome: Outcome
    suite: str
    unit: str
    duration_s: float
    ended_at: str
    commit: str
    code_digest: str
    module_digest: str


class Record:
    """The latest result of each unit."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._results: dict[tuple[str, str], Result] = {}
        text = path.read_text() if path.exists() else ""
        for line in text.split("\n")[:-1]:
            if result := _parse(line):
                self._results[result.suite, result.unit] = result

    def find(self, unit: Unit, code: Code) -> Result | None:
        """Return the unit's result, unless it is a pass of an earlier version of its module."""
        result = self._results.get(unit.key)
        if result is None or result.outcome is Outcome.FAILED:
            return result
        return result if result.module_digest == code.file_digests.get(unit.module) else None

    def add(self, result: Result) -> None:
        self._results[result.suite, result.unit] = result
        with self.path.open("a") as file:
            file.write(_format(result))

    def compact(self) -> None:
        """Rewrite the file without superseded and incomplete lines."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        new_path = self.path.with_name(f"{self.path.name}.new")
        new_path.write_text(HEADER + "".join(map(_format, self._results.values())))
        new_path.replace(self.path)


def select_next(units: Sequence[Unit], record: Record, code: Code) -> list[list[Unit]]:
    """Return the batches of units to run, in order.

    Units without a result come first, so that a known failure does not keep new ones from being found. Passes on
    earlier code are repeated only when nothing else is left, the oldest first.
    """
    missing, failed = [], []
    earlier: dict[Unit, str] = {}
    for unit in units:
        result = record.find(unit, code)
        if result is None:
            missing.append(unit)
        elif result.outcome is Outcome.FAILED:
            failed.append(unit)
        elif result.code_digest != code.digest:
            earlier[unit] = result.ended_at
    if missing or failed:
        return [missing, failed]
    return [sorted(earlier, key=earlier.__getitem__)]


def find_record_path() -> Path:
    return Path(os.environ.get(PATH_VARIABLE) or DEFAULT_PATH)


def read_code() -> Code:
    """Hash all files that Git does not ignore, since tests also run the docs, the scripts and each other's helpers."""
    outputs = (TABLE, find_record_path())
    output_names = {os.path.relpath(path) for path in outputs}
    names = set(_run_git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0"))
    file_digests = {}
    for name in sorted(names - output_names):
        try:
            status = Path(name).stat()
            file_digests[name] = _hash_file(name, status.st_ctime_ns, status.st_size)
        except (FileNotFoundError, IsADirectoryError):
            continue
    commit = _run_git("rev-parse", "--short=9", "HEAD").strip()
    changes = _run_git("status", "--porcelain", "--", ".", f":!{TABLE}")
    return Code(f"{commit}+" if changes else commit, _hash(repr(file_digests).encode()), file_digests)


@cache
def _hash_file(name: str, _changed_at_ns: int, _size_bytes: int) -> str:
    return _hash(Path(name).read_bytes())


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def _run_git(*arguments: str) -> str:
    # Without optional locks, root writes no index into a user's checkout, and blocks none of the user's commands.
    command = ["git", "--no-optional-locks", *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, start_new_session=True).stdout


def _format(result: Result) -> str:
    return "\t".join(map(str, astuple(result))) + "\n"


def _parse(line: str) -> Result | None:
    try:
        outcome, suite, unit, duration_s, ended_at, commit, code_digest, module_digest = line.split("\t")
        return Result(Outcome(outcome), suite, unit, float(duration_s), ended_at, commit, code_digest, module_digest)
    except ValueError:
        return None
