"""Records a version: `PYTHONPATH=tools .venv/bin/python -m recordings COMMAND`. See docs/reference/compatibility.md."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from recordings import RECORDINGS, ROOT, surface
from recordings.changelog import LATER_SURFACE, load_recorded_names
from recordings.formats import collect_schema
from recordings.schema import format_rows, parse_rows
from recordings.versions import CHECKSUMS, DRAFT, VERSIONS_PAGE, find_version_problems, list_checksums, load_versions
from swarmlet.model.releases.versions import VERSIONED_FEATURES

RECORD_TIMEOUT_S = 900
RECORD = """
import sys
from pathlib import Path
from recordings.cluster_data import record_cluster
from recordings.formats import collect_schema
from recordings.schema import format_rows
from recordings.surface import collect_surface, format_names
directory = Path(sys.argv[1])
record_cluster(directory)
(directory / "schema.tsv").write_text(format_rows(collect_schema().rows))
(directory / "surface.tsv").write_text(format_names(collect_surface()))
"""


def record_draft() -> None:
    """Record the schema of the working tree as that of the draft."""
    _require_draft()
    (RECORDINGS / DRAFT).mkdir(exist_ok=True)
    (RECORDINGS / DRAFT / "schema.tsv").write_text(format_rows(collect_schema().rows))


def record_new_names() -> None:
    """Record the commands, options, keys and routes that the working tree has added."""
    names = surface.parse_names(LATER_SURFACE.read_text()) | (surface.collect_surface() - load_recorded_names())
    LATER_SURFACE.write_text(surface.format_names(names))


def record_version() -> None:
    """Name the draft after HEAD, and record it with that commit's own code."""
    _require_draft()
    if _git("status", "--porcelain", "swarmlet", "tools/recordings"):
        sys.exit("A version names a commit. Commit your changes first.")
    *earlier, draft = load_versions()
    rows = parse_rows(format_rows(collect_schema().rows))
    if problems := list(find_version_problems([*earlier, draft._replace(rows=rows)], rows, VERSIONED_FEATURES)):
        sys.exit("\n".join(problems))

    commit = _git("rev-parse", "--short=9", "HEAD")
    # The working tree has that commit's code, and unlike a release it has the libraries that the recording needs.
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tools")}
    with tempfile.TemporaryDirectory() as scratch:
        argv = [sys.executable, "-c", RECORD, Path(scratch, commit)]
        subprocess.run(argv, cwd=ROOT, env=environment, timeout=RECORD_TIMEOUT_S, check=True)
        shutil.copytree(Path(scratch, commit), RECORDINGS / commit)

    shutil.rmtree(RECORDINGS / DRAFT, ignore_errors=True)
    CHECKSUMS.write_text(CHECKSUMS.read_text() + "".join(list_checksums(commit)))
    VERSIONS_PAGE.write_text(VERSIONS_PAGE.read_text().replace(f"| {DRAFT} |", f"| {commit} |"))
    recorded = surface.parse_names((RECORDINGS / commit / "surface.tsv").read_text())
    LATER_SURFACE.write_text(surface.format_names(surface.parse_names(LATER_SURFACE.read_text()) - recorded))
    print(f"Recorded version {draft.number} as {commit}. Commit the result, and never rebase {commit}.")


def _require_draft() -> None:
    if load_versions()[-1].commit != DRAFT:
        sys.exit(f"A recorded version never changes. Add a row with the commit '{DRAFT}' to {VERSIONS_PAGE}.")


def _git(*arguments: str) -> str:
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, text=True, check=True).stdout.strip()


COMMANDS = {"draft": record_draft, "names": record_new_names, "version": record_version}
parser = argparse.ArgumentParser(prog="python -m recordings")
subparsers = parser.add_subparsers(dest="command", required=True)
for name, command in COMMANDS.items():
    subparsers.add_parser(name, help=command.__doc__)
COMMANDS[parser.parse_args().command]()
