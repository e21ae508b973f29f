"""Validate all Compose files under some directories like `swarmlet config --quiet`, and group rejections by cause.

Each file is checked alone. Unset variables get plausible values, and missing env files count as empty, since the user
would supply both. Files that include or extend a missing file are counted separately. The exit status is 1 if fewer
than `--least` are accepted.

With `--plan`, each file is also planned on a simulated new cluster: under the default policy, and again after the
`policy` commands that the refusals print. Missing secrets and mounted files count as empty.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import Struct

from compose_corpus.invented import invented
from compose_corpus.planning import PlanVerdict, plan
from swarmlet._util.text_files import UnreadableFile
from swarmlet.compose import CachingLookup, ComposeError, ComposeSource, check_stack
from swarmlet.compose.service.mounts import HOME_VARIABLE
from swarmlet.compose.yaml_nodes import SourceLocation
from swarmlet.features.projects.commands.compose_files import read_compose_files

NAMED = re.compile(r"(docker-)?compose[^/]*\.ya?ml|[^/]*docker-compose\.ya?ml", re.IGNORECASE)
HAS_SERVICES = re.compile(r"^services:", re.MULTILINE)
EXAMPLES_SHOWN = 3
TIMEOUT_S = 60.0
"""The reference parser's time limit per file."""


class Verdict(Struct, frozen=True):
    path: Path
    errors: tuple[ComposeError, ...]
    variables: Mapping[str, str]
    """The invented variables."""
    planned: PlanVerdict | None = None

    @property
    def is_incomplete(self) -> bool:
        return any(re.match(r"the file \S+ is missing", error.message) for error in self.errors)

    @property
    def causes(self) -> dict[str, ComposeError]:
        return {cause(error): error for error in reversed(self.errors)}


def main() -> int:
    options = _options()
    if options.beside and not _reads_compose(options.beside):
        print(f"compose-corpus: '{options.beside}' takes no file at all: is it installed?", file=sys.stderr)
        return 2
    paths = [path for folder in options.folders for path in found_below(folder, options.all)]
    verdicts = [check(path, options.plan) for path in paths]
    incomplete = sum(verdict.is_incomplete for verdict in verdicts)
    judged = [verdict for verdict in verdicts if not verdict.is_incomplete]
    refused = [verdict for verdict in judged if verdict.errors]
    accepted, rest = len(judged) - len(refused), f"{incomplete} more lack files that they include"
    if options.beside:
        by_both = [verdict for verdict in refused if not is_taken_by(options.beside, verdict)]
        refused = [verdict for verdict in refused if verdict not in by_both]
        rest += f", {len(by_both)} are refused by '{options.beside}' as well"
    _show(refused, options.examples)
    if options.plan:
        _show_plans(judged, options.examples)
    total = accepted + len(refused)
    percent = 100 * accepted / total if total else 0.0
    print(f"{accepted} of {total} files accepted ({percent:.1f} %), {rest}")
    return 0 if percent >= options.least else 1


def found_below(folder: Path, every: bool) -> Iterator[Path]:
    """Find Compose files by name or, with `every`, all YAML files that have services."""
    for path in sorted(folder.rglob("*")) if folder.is_dir() else [folder]:
        if not path.is_file() or path.suffix.lower() not in (".yaml", ".yml"):
            continue
        if NAMED.fullmatch(path.name) or (every and HAS_SERVICES.search(path.read_text(errors="replace"))):
            yield path


def check(path: Path, plans: bool = False) -> Verdict:
    try:
        stack, found = read_compose_files([path], environment={HOME_VARIABLE: str(Path.home())})
    except (ComposeError, UnreadableFile) as error:
        problem = (
            error if isinstance(error, ComposeError) else ComposeError(SourceLocation(str(path), 1, 1), "", str(error))
        )
        return Verdict(path, (problem,), {})
    variables = invented(found.sources[0].text)
    for text in found.files.values():
        variables = {**invented(text), **variables}

    texts = "\n".join((found.sources[0].text, *found.files.values()))
    variables = (
        {name: value for name, value in variables.items() if not re.search(rf"\$\{{{name}:?[-+]", texts)}
        if plans
        else variables
    )

    def text_of(name: str) -> str | None:
        return found.files.get(name, None if name.endswith((".yaml", ".yml")) else "")

    given = replace(
        found,
        sources=(ComposeSource(str(path), found.sources[0].text),),
        variables={**variables, **found.variables},
        files=CachingLookup(text_of),
    )
    checked = check_stack(stack, given)
    used = {name: variables[name] for name in variables.keys() - found.variables.keys()}
    return Verdict(path, checked.errors, used, plan(stack, given) if plans and not checked.errors else None)


def is_taken_by(command: str, verdict: Verdict) -> bool:
    """Return whether Docker Compose accepts the file. A missing env file does not count as a rejection."""
    argv = [*shlex.split(command), "--project-name", "corpus", "--profile", "*", "--file", str(verdict.path)]
    environment = {**verdict.variables, **os.environ}
    done = subprocess.run(
        [*argv, "config", "--quiet"], env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    return done.returncode == 0 or "env file" in done.stderr


def _reads_compose(command: str) -> bool:
    """Check that the reference parser works. One that rejects everything would excuse all our rejections."""
    with TemporaryDirectory() as folder:
        plain = Path(folder, "compose.yaml")
        plain.write_text("services: {web: {image: nginx}}")
        try:
            return is_taken_by(command, Verdict(plain, (), {}))
        except OSError:
            return False


def cause(error: ComposeError) -> str:
    """Return the error without file-specific names, numbers and strings."""
    key = re.sub(r"\[\d+\]", "[]", error.key_path)
    key = re.sub(r"^(services|volumes|networks|configs|secrets)\.[^.]+", r"\1.*", key)
    problem = re.sub(r"'[^']*'|\"[^\"]*\"", "'…'", error.message)
    return f"{key}: {re.sub(r'[0-9][0-9,.]*', 'N', problem)}"


def _show(refused: list[Verdict], examples: int) -> None:
    groups: dict[str, list[ComposeError]] = defaultdict(list)
    for verdict in refused:
        for found, error in verdict.causes.items():
            groups[found].append(error)
    for found, errors in sorted(groups.items(), key=lambda item: (-len(item[1]), item[0])):
        print(f"{len(errors):5} {found}")
        for error in errors[:examples]:
            print(f"      {error}")


def _show_plans(verdicts: list[Verdict], examples: int) -> None:
    invalid = frozenset({"invalid file"})
    plans = [verdict.planned or PlanVerdict(invalid, invalid) for verdict in verdicts]
    for title, causes in (
        ("by default", [planned.by_default for planned in plans]),
        ("after the printed commands", [planned.with_exceptions for planned in plans]),
    ):
        passed = [planned for planned, own in zip(plans, causes, strict=True) if not own]
        share, supplied = 100 * len(passed) / max(1, len(plans)), sum(result.has_invented_files for result in passed)
        print(
            f"{len(passed)} of {len(plans)} files pass plan {title} ({share:.1f} %), {supplied} once files are supplied"
        )
        for name, count in Counter(name for own in causes for name in sorted(own)).most_common():
            print(f"{count:5} {name}")
            for path in [verdict.path for verdict, own in zip(verdicts, causes, strict=True) if name in own][:examples]:
                print(f"      {path}")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/compose-corpus", description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path, metavar="DIR", help="directories to search recursively")
    parser.add_argument("--all", action="store_true", help="also YAML files of other names, if they have services")
    parser.add_argument("--plan", action="store_true", help="also report the share of files that pass `plan`")
    parser.add_argument(
        "--examples",
        type=int,
        default=EXAMPLES_SHOWN,
        help=f"example files to show per cause (default: {EXAMPLES_SHOWN})",
    )
    parser.add_argument(
        "--beside",
        metavar="COMMAND",
        help="a reference parser, such as 'docker compose'; files that it also rejects are not counted",
    )
    parser.add_argument(
        "--least",
        type=float,
        default=0.0,
        metavar="PERCENT",
        help="percentage of files that must be accepted (default: 0)",
    )
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
