"""Groups and quotes a program's output without knowing the program: errors, stack traces and failed requests.

Lines that differ only in numbers, ids and quoted values are one group. Clients control the request line and
headers in an access log, so only its status is interpreted.
"""

import re
from collections.abc import Collection, Sequence

from msgspec import Struct

from swarmlet.features.diagnosis.core.phrases import STACK_FRAME, classify_log_lines
from swarmlet.model.evidence import OutputLine, RequestOutcomes
from swarmlet.model.redaction import Redactor

QUOTE_CHARS_MAX = 240
_ERROR = re.compile(
    r"(?i)(error|exception)\b(?![-_/]|\"?[=:] ?(null|nil|<nil>|false|0|\"\"))|\b(fatal|panic|crit(ical)?|emerg|severe"
    r"|err|fail(s|ed|ure)?|assert\w*|abort\w*)\b(?!\"?[=:] ?0)|\"level\": ?[56]0\b"
)
_LEVEL = re.compile(r"(?i)\b(?:(warn|warning)|(info|notice|debug)|error|fatal|panic)\b")
_COMPLAINT = re.compile(r"(?i)\b(can'?t|cannot|(could|does) not|unable|invalid|no such|not found|denied|too (many|l))")
GIVING_UP = re.compile(r"(?i)\b(exit(ing|ed)|aborting|giving up|shut(ting)? down|failed to (boot|start)|haltserver)\b")
"""Matches a program's announcement that it exits, which usually follows the reason."""
_REDACTOR = Redactor(placeholder="${secret}")
_CONNECTIVE = re.compile(r"The above exception|During handling of|Traceback \(")
_NESTED_CAUSE = re.compile(r"\s+(\[cause\]:|Caused by:|--->) ")
_INLINE_TRACE = re.compile(r"\\n(\\t| {2,8})(at |File )|Stack trace:")
_VARYING = re.compile(
    r"""(?<![\w.:-])[\w.:-]*\d[\w.:-]*|(?<=[ =])'[^']*'"""
    r"|\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\b"
)
_STATUS = re.compile(
    r"""\b(?:GET|HEAD|POST|PUT|PATCH|DELETE) /\S*(?: HTTP/[\d.]+)?"? ([1-5]\d\d)\b"""
    r"""|\bstatus(?:_?[cC]ode)?"?[=:] ?"?([1-5]\d\d)\b|\| ([1-5]\d\d) \||\bCompleted ([1-5]\d\d) """
    r"""|/-?\d+/\+?\d+ ([1-5]\d\d) \+?\d+ """
)
_ACCESS_LINE = re.compile(r'HTTP/[\d.]+" (\d{3}) ')


class LineGroup(Struct, frozen=True):
    """All occurrences of one message in a program's output."""

    text: str
    """The latest occurrence."""
    times: tuple[float, ...]
    is_error: bool
    severity: int
    """2 for an error or a complaint, 1 for a warning or the detail of an error, otherwise 0. It only orders quotes."""
    has_trace: bool
    is_new: bool
    """Whether the last healthy revision's output is known and lacks this message."""


def quote(text: str) -> str:
    """Return untrusted text as one short line between « and », which it cannot contain itself.

    The task's node has redacted the values that it knows. This also hides credentials from elsewhere, by their form.
    """
    text = _REDACTOR.redact(" ".join(text.split()))
    text = text.replace("«", "<").replace("»", ">")
    if len(text) <= QUOTE_CHARS_MAX:
        return f"«{text}»"
    half = QUOTE_CHARS_MAX // 2
    return f"«{text[:half]} … {text[-half:]}»"


def normalize_line(text: str) -> str:
    """Return a line without the parts that vary between occurrences of one message."""
    return " ".join(_VARYING.sub("#", text).split())


def group_lines(lines: Sequence[OutputLine], healthy_output: Collection[str] | None = None) -> list[LineGroup]:
    """Group a program's messages, the latest first. Stack frames and successful requests are left out."""
    lines = [line for line in lines if line.text.strip()]
    texts = [line.text for line in lines]
    groups: dict[str, LineGroup] = {}
    for index, (text, claim) in enumerate(zip(texts, classify_log_lines(texts), strict=True)):
        # Python prints the exception after its frames, most other runtimes before them.
        preceding = texts[max(index - 4, 0) : index]
        follows_frame = any('File "' in earlier for earlier in preceding) and preceding[-1][0].isspace()
        ends_trace = follows_frame and text[0].isidentifier()
        starts_trace = index + 1 < len(texts) and STACK_FRAME.match(texts[index + 1]) is not None

        is_detail = text[0].isspace() and not _NESTED_CAUSE.match(text)
        is_frame = STACK_FRAME.match(text) or _CONNECTIVE.match(text) or (is_detail and follows_frame)
        request = _ACCESS_LINE.search(text)
        is_successful_request = request is not None and request[1] < "400"
        if is_frame or is_successful_request or not any(map(str.isalpha, text)):
            continue

        # Rate the message. The pattern captures a level only if it is a warning (group 1) or lower (group 2).
        level = _LEVEL.search(text[:80])
        is_minor = bool(is_detail or request or (level and level.lastindex))
        is_warning = bool(request or (level and level[1]))
        is_error = ends_trace or (not is_minor and _ERROR.search(text) is not None)
        complains = bool(is_error or claim or _COMPLAINT.search(text) or _ERROR.search(text))
        is_major = complains and (is_error or not is_minor) and not GIVING_UP.search(text)
        severity = 2 if is_major else int(complains or is_warning)
        has_trace = ends_trace or starts_trace or bool(_INLINE_TRACE.search(text))

        # Reinserting the group keeps the dictionary ordered by the latest occurrence.
        key = normalize_line(text)
        previous = groups.pop(key, None)
        earlier_times = previous.times if previous else ()
        times = (*earlier_times, lines[index].at)
        is_new = healthy_output is not None and key not in healthy_output
        groups[key] = LineGroup(text, times, is_error, severity, has_trace and is_error, is_new)
    return list(reversed(groups.values()))


def list_logged_requests(lines: Sequence[OutputLine]) -> list[tuple[float, bool]]:
    """Return the time of each request in an access log, and whether it got a 5xx status."""
    requests = []
    for line in lines:
        if match := _STATUS.search(line.text):
            status = match[match.lastindex or 0]  # each log format has its own group
            requests.append((line.at, status.startswith("5")))
    return requests


def count_logged_requests(lines: Sequence[OutputLine], now: float) -> RequestOutcomes:
    """Count the requests and server errors in an access log. A program's 4xx are left to the ingress to judge."""
    requests = list_logged_requests(lines)
    failed_at = [at for at, has_failed in requests if has_failed]
    last_at = max(failed_at, default=now)
    return RequestOutcomes(
        requests=len(requests),
        server_errors=len(failed_at),
        requests_since=sum(at > last_at for at, _ in requests),
        last_error_age_s=max(now - last_at, 0),
    )
