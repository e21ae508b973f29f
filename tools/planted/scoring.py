"""Score what a person sees of a diagnosis: its headline, its first screen and the cause that it claims.

Nothing here depends on the diagnosis's wording. The text is searched only for a service's name and for the case's
decisive line; the subject and the cause come from the JSON output.
"""

import re
from fnmatch import fnmatch
from typing import Any, Literal

from msgspec import Struct

from planted.case import Case

COLUMNS = 100
SCREEN_ROWS = 24
UNSPECIFIC_CAUSES = ("", "unknown", "crash-at-start", "crash-after-running", "failing-probe")
"""Names that only repeat a symptom. Any other name is a claim, and is wrong unless the case accepts it."""
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")

CauseScore = Literal["right", "absent", "wrong"]


class Score(Struct, frozen=True):
    has_finding: bool
    has_right_headline: bool
    shows_decisive_line: bool
    cause: CauseScore


def score_diagnosis(case: Case, text: str, findings: list[dict[str, Any]]) -> Score:
    """Score the terminal's text and the JSON output's findings. Only the first finding counts."""
    screen = render_first_screen(text)
    shows_decisive_line = bool(case.decisive) and _contains_wrapped(screen, case.decisive)
    if not findings:
        return Score(False, False, shows_decisive_line, "absent")
    # A headline may also name the services that suffer, so the subject tells which of them it blames.
    service = findings[0]["subject"].removeprefix(f"{case.stack}.")
    is_right_service = service in case.culprits
    headline = next((row for row in screen if row.strip()), "")
    has_right_headline = is_right_service and service in re.findall(r"[\w-]+", headline)
    # Without any confidence, the terminal says that no cause is named.
    is_named = findings[0].get("confidence") != "none"
    cause = _score_cause(case, findings[0]["cause"] if is_named else "", is_right_service)
    return Score(True, has_right_headline, shows_decisive_line, cause)


def render_first_screen(text: str) -> list[str]:
    """Return the rows that fit on one screen, with long lines folded as a terminal folds them."""
    rows: list[str] = []
    for line in ESCAPE_SEQUENCE.sub("", text).splitlines():
        for start in range(0, len(line) or 1, COLUMNS):
            rows.append(line[start : start + COLUMNS])
    return rows[:SCREEN_ROWS]


def _contains_wrapped(rows: list[str], pattern: str) -> bool:
    # A line may be broken between words or within one, and then indented, so white space is ignored on both sides.
    characters = "".join("".join(rows).split())
    return re.search(pattern.replace(" ", ""), characters) is not None


def _score_cause(case: Case, cause: str, is_right_service: bool) -> CauseScore:
    if cause in UNSPECIFIC_CAUSES:
        return "absent"
    is_accepted = any(fnmatch(cause, pattern) for pattern in case.causes)
    return "right" if is_accepted and is_right_service else "wrong"
