"""Score `swarmlet diagnose` on injected faults and on healthy stacks: `scripts/bench diagnose`, as root.

The cases are in `tools/planted/cases`. Several run in parallel on three Podman hosts. One of the agents diagnoses
each case once, as soon as its fault is confirmed. A case that did not take effect counts as missed.

The cases after public reports run only when they are named. They go through the CLI on a terminal, and are scored by
what a person sees there (`planted/scoring.py`).
"""

import argparse
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from zlib import crc32

from msgspec import Struct

from benchmarks.report import Row, finish
from benchmarks.three_hosts import slowest_row, zero_count_row
from lab.cluster import Agent, ApiFailure, Cluster, ConditionTimeout
from lab.hosts import why_no_namespaces
from lab.terminal import at_a_terminal, client_environment
from planted.case import Case, all_cases
from planted.planting import planted, three_hosts
from planted.scoring import COLUMNS, Score, score_diagnosis

BARS = {"fault": (28, 30), "chain": (12, 15), "healthy": (20, 20), "busy": (10, 10)}
"""The targets as (correct diagnoses, cases). With more cases, the same ratio applies."""
HELD_OUT = "held_out"
"""The file whose results are reported separately, without a target."""
PUBLIC_REPORTS = {"public_reports": "diagnose-public-reports", "public_reports_2": "diagnose-public-reports-2"}
"""The files that each have the following targets, and the names of their results."""
RIGHT_HEADLINES_MIN = 16
DECISIVE_LINES_MIN = 18
WRONG_CAUSES_MAX = 1
ANSWER_S_MAX = 2.0
DEADLINE_S = 30.0


class Outcome(Struct, frozen=True):
    case: Case
    is_right: bool
    told: str
    took_s: float | None = None
    """None where there was no diagnosis."""
    score: Score | None = None
    """Only for a diagnosed case after a public report."""


def diagnosed(lab: Cluster, case: Case, bundles: Path | None) -> Outcome:
    agent = lab.agents[crc32(case.name.encode()) % len(lab.agents)]
    if case.report:
        return diagnose_at_a_terminal(agent, case, bundles)
    began = time.monotonic()
    answer = agent.request("GET", f"/v1/diagnose?target={case.target}", timeout_s=DEADLINE_S)
    took_s = time.monotonic() - began
    if bundles:
        save_bundle(agent, case, answer, bundles)
    findings = [f"{finding['cause']} in {finding['subject']}: {finding['verdict']}" for finding in answer["findings"]]
    reported = " | ".join([*(findings or ["no finding"]), *answer["missing"]])
    return Outcome(case, case.is_answered_by(answer["findings"]), reported, took_s)


def diagnose_at_a_terminal(agent: Agent, case: Case, bundles: Path | None) -> Outcome:
    """Run the CLI for its text and again for its JSON, and score both."""
    began = time.monotonic()
    text = read_terminal(agent, "diagnose", case.target)
    took_s = time.monotonic() - began
    # A finding may set the exit status, so only the output tells whether the command has worked.
    command = agent.cli("diagnose", case.target, "--output=json", check=False, timeout_s=DEADLINE_S)
    if not (text.strip() and command.stdout.strip()):
        raise RuntimeError(f"swarmlet diagnose printed nothing: {command.stderr}")
    answer = json.loads(command.stdout)
    if bundles:
        save_bundle(agent, case, answer, bundles)
        (bundles / f"{case.name}.txt").write_text(text)
    findings = answer["findings"]
    score = score_diagnosis(case, text, findings)
    if case.is_faulty:
        is_right = score.has_right_headline and score.shows_decisive_line and score.cause != "wrong"
    else:
        is_right = not score.has_finding
    claim = f"{findings[0]['cause']} in {findings[0]['subject']}" if findings else "no finding"
    return Outcome(case, is_right, f"{claim}: {score}", took_s, score)


def read_terminal(agent: Agent, *arguments: str) -> str:
    """Return a command's standard output on a terminal. Progress on standard error would hide the headline."""
    environment = client_environment(agent) | {"TERM": "xterm", "NO_COLOR": "1", "COLUMNS": str(COLUMNS)}
    command = ["sh", "-c", 'exec "$@" 2>/dev/null', "sh", str(agent.release.program), *arguments]
    with at_a_terminal(command, environment) as terminal:
        return terminal.read_to_end(DEADLINE_S).replace("\r\n", "\n")


def save_bundle(agent: Agent, case: Case, answer: object, bundles: Path) -> None:
    bundle = agent.request("GET", f"/v1/diagnose/bundle?target={case.target}", timeout_s=DEADLINE_S)
    bundles.mkdir(parents=True, exist_ok=True)
    (bundles / f"{case.name}.json").write_text(json.dumps(bundle, indent=1))
    (bundles / f"{case.name}.answer").write_text(json.dumps(answer, indent=1))


def tried(lab: Cluster, given: argparse.Namespace, case: Case) -> Outcome:
    began = time.monotonic()
    try:
        with planted(lab, case):
            outcome = Outcome(case, True, "took effect") if given.plant_only else diagnosed(lab, case, given.bundles)
    except (ConditionTimeout, ApiFailure, OSError, RuntimeError, subprocess.TimeoutExpired) as error:
        outcome = Outcome(case, False, f"NOT DIAGNOSED: {error}")
    expected = f"{case.cause or case.causes} in {case.blames}" if case.is_faulty else "no finding"
    verdict = "ok" if outcome.is_right else f"MISSED ({expected})"
    print(f"{case.name}, after {time.monotonic() - began:.0f} s: {verdict}: {outcome.told}", flush=True)
    return outcome


def rows(outcomes: list[Outcome]) -> list[Row]:
    found = []
    for kind, (needed, of) in BARS.items():
        right = [
            outcome.is_right for outcome in outcomes if outcome.case.kind == kind and outcome.case.file != HELD_OUT
        ]
        met = len(right) >= of and sum(right) * of >= needed * len(right)
        found.append(Row(f"{kind}: correct, of {len(right)}", sum(right), "", bar=f"≥ {needed} of {of}", met=met))
    for kind in ("fault", "chain"):
        right = [
            outcome.is_right for outcome in outcomes if outcome.case.kind == kind and outcome.case.file == HELD_OUT
        ]
        if right:
            found.append(Row(f"held-out {kind}: correct, of {len(right)}", sum(right), ""))
    times_s = [outcome.took_s for outcome in outcomes if outcome.took_s is not None]
    found.append(zero_count_row("cases that had no effect or no diagnosis", len(outcomes) - len(times_s)))
    return [*found, slowest_row("slowest diagnosis", times_s, ANSWER_S_MAX)] if times_s else found


def public_report_rows(outcomes: list[Outcome]) -> list[Row]:
    """Return the rows of the cases after public reports. A case without a diagnosis earns nothing."""
    fault_count = sum(outcome.case.is_faulty for outcome in outcomes)
    fault_scores = [outcome.score for outcome in outcomes if outcome.score and outcome.case.is_faulty]
    healthy_scores = [outcome.score for outcome in outcomes if outcome.score and not outcome.case.is_faulty]
    headline_count = sum(score.has_right_headline for score in fault_scores)
    line_count = sum(score.shows_decisive_line for score in fault_scores)
    causes = [score.cause for score in fault_scores]
    wrong_count = causes.count("wrong")
    return [
        _minimum_row(f"right service in the headline, of {fault_count}", headline_count, RIGHT_HEADLINES_MIN),
        _minimum_row(f"decisive line on the first screen, of {fault_count}", line_count, DECISIVE_LINES_MIN),
        Row("right causes", causes.count("right"), ""),
        Row("wrong causes", wrong_count, "", bar=f"≤ {WRONG_CAUSES_MAX}", met=wrong_count <= WRONG_CAUSES_MAX),
        zero_count_row("healthy stacks with a finding", sum(score.has_finding for score in healthy_scores)),
        zero_count_row("cases that had no effect or no diagnosis", sum(not outcome.score for outcome in outcomes)),
    ]


def _minimum_row(name: str, count: int, minimum: int) -> Row:
    return Row(name, count, "", bar=f"≥ {minimum}", met=count >= minimum)


def is_selected(case: Case, patterns: list[str], has_held_out: bool) -> bool:
    if not patterns:
        return not case.report and (case.file != HELD_OUT or has_held_out)
    # The cases after public reports have targets of their own, so a kind does not select them.
    names = (case.name, case.file) if case.report else (case.name, case.file, case.kind)
    return any(fnmatch(name, pattern) for name in names for pattern in patterns)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench diagnose", description=__doc__)
    parser.add_argument("only", nargs="*", help="names of cases, of their files or of kinds; * is a wildcard")
    parser.add_argument("--at-once", type=int, default=6, help="cases to run in parallel (default: 6)")
    parser.add_argument("--held-out", action="store_true", help="also run the held-out cases, which have no target")
    parser.add_argument("--bundles", type=Path, help="a directory for each case's facts (NAME.json) and diagnosis")
    parser.add_argument("--plant-only", action="store_true", help="only check that the faults take effect")
    given = parser.parse_args()
    cases = [case for case in all_cases() if is_selected(case, given.only, given.held_out)]
    if reason := why_no_namespaces() if cases else "no such case: see tools/planted/cases":
        parser.error(reason)
    cases.sort(key=lambda case: case.stack)  # mixes the kinds, the same way in each run
    with three_hosts() as lab, ThreadPoolExecutor(given.at_once) as pool:
        outcomes = list(pool.map(partial(tried, lab, given), [case for case in cases if not case.runs_alone]))
        outcomes += [tried(lab, given, case) for case in cases if case.runs_alone]
    if not (given.only or given.plant_only):
        return finish("diagnose", rows(outcomes))
    if len(given.only) == 1 and given.only[0] in PUBLIC_REPORTS and not given.plant_only:
        return finish(PUBLIC_REPORTS[given.only[0]], public_report_rows(outcomes))
    for row in [] if given.plant_only else rows(outcomes):
        print(f"{row.name}: {row.value:g} {row.unit}")
    return 0 if all(outcome.is_right for outcome in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
