"""Groups and quotes a program's output without knowing the program: errors, stack traces and failed requests.

Lines that differ only in numbers, ids and quoted values are one group. Clients control the request line and
headers in an access log, so only its status is interpreted.
"""

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec import Struct

from swarmlet.features.diagnosis.core.excerpts import PROBLEM_WORDING, shorten
from swarmlet.features.diagnosis.core.phrases import STACK_FRAME, classify_log_lines
from swarmlet.model.evidence import OutputLine, RequestOutcomes
from swarmlet.model.redaction import Redactor

QUOTE_CHARS_MAX = 300
LOGGED_REQUESTS_MAX = 100
"""Only this many latest requests are counted, as at the ingress, so that old successes hide no outage."""
PROGRESS_LINES_MIN = 2
SEVERITY_NONE = 0
SEVERITY_WARNING = 1
"""The severity of a warning, and of a line that accompanies an error, such as an indented detail or an exit notice."""
SEVERITY_ERROR = 2
"""The severity of an error, and of any other line that reports a failure ("cannot open ...")."""
LOG_PREFIX_CHARS = 80
"""A line's log level is searched for in this many leading characters."""
FRAME_LOOKBACK_LINES = 10
"""How many lines above a line are searched for the `File "..."` line of a Python stack frame."""
_ERROR_WORD = re.compile(
    r"(?i)(error|exception)\b(?![-_/]|\"?[=:] ?(null|nil|<nil>|false|0|\"\"))|\b(fatal|panic|crit(ical)?|emerg|severe"
    r"|err|fail(s|ed|ure)?|assert\w*|abort\w*)\b(?!\"?[=:] ?0)|\"level\": ?[56]0\b"
)
"""Matches words such as "error" and "fatal", and the numeric levels 50 and 60 that mean the same in JSON logs.

Fields that deny an error (`error=null`, `failed: 0`) do not match.
"""
_LOG_LEVEL = re.compile(r"(?i)\b(?:(?P<warning>warn|warning)|(?P<info>info|notice|debug)|error|fatal|panic)\b")
_LEVEL_FIELD = re.compile(r'(?i)\b(?:level|levelname|lvl|severity)"?[=:] ?"?[a-z]')
"""Matches the level's field in a structured log, which may come anywhere in the line."""
_FAILURE_PHRASE = re.compile(
    r"(?i)\b(can'?t|cannot|(could|does) not|unable|invalid|no such|not found|denied|too (many|l))"
)
"""Matches wording that reports a failure. `too l` covers "too long", "too large" and the like."""
EXIT_ANNOUNCEMENT = re.compile(
    r"(?i)\b(exit(ing|ed)|aborting|giving up|shut(ting)? down|failed to (boot|start)|haltserver)\b"
)
"""Matches a program's announcement that it exits, which usually follows the reason."""
CLIENT_DISCONNECT = re.compile(r"ConnectionResetError|BrokenPipeError|Exception occurred during processing of request")
"""Matches the start of a server's lines about a client that hung up, as TCP probes do."""
RETRY = re.compile(r"(?i)\b(retr(y|ying|ied)|trying again)\b(?![-_]|\"?[=:] ?(0|false))")
_REDACTOR = Redactor(placeholder="${secret}")
_TRACEBACK_HEADER = re.compile(r"The above exception|During handling of|Traceback \(")
"""Matches the lines with which Python introduces a traceback or chains two tracebacks."""
_NESTED_CAUSE = re.compile(r"\s+(\[cause\]:|Caused by:|--->) ")
"""Matches an indented line that names an inner exception, as Node.js, Java and .NET print it."""
_INLINE_TRACE = re.compile(r"\\n(\\t| {2,8})(at |File )|Stack trace:")
"""Matches a stack trace that is escaped into a single line, as in JSON logs."""
_VARYING_PARTS = re.compile(
    r"""(?<![\w.:-])[\w.:-]*\d[\w.:-]*|(?<=[ =])'[^']*'"""
    r"|\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\b"
)
"""Matches words with digits, quoted values, and the names of weekdays and months."""
_HTTP_STATUS = re.compile(
    r"""\b(?:GET|HEAD|POST|PUT|PATCH|DELETE) /\S*(?: HTTP/[\d.]+)?\W{1,9}([1-5]\d\d)\b"""  # GET /a HTTP/1.1" 200
    r"""|\bstatus(?:_?[cC]ode)?"?[=:] ?"?([1-5]\d\d)\b"""  # status=200, or "statusCode": 200
    r"""|\| ([1-5]\d\d) \|"""  # | 200 |
    r"""|[\[ ]([1-5]\d\d)\]?:? (?:GET|HEAD|POST|PUT|PATCH|DELETE) /"""  # [200]: GET /a
    r"""|\bCompleted ([1-5]\d\d) """  # Completed 200 OK
    r"""|/-?\d+/\+?\d+ ([1-5]\d\d) \+?\d+ """  # HAProxy's timings, status and size: 0/0/1/2/3 200 512
)
"""Matches the response status in common request log formats. Each format has its own capture group."""
_ACCESS_LINE = re.compile(r'HTTP/[\d.]+" (?P<status>\d{3}) ')
_PROBE_PATH = re.compile(r"(?i)/_?(health|ready|readi|live|ping|status|metrics)\w*\b")
"""Matches the usual paths of health checks and monitoring."""
_PROGRESS = re.compile(
    r"(?i)(?<!\b0 )\b(ok|done|success\w*|succeeded|completed?|finished|processed|handled|served|sent|delivered|saved"
    r"|stored|written|wrote|synced|recovered)\b(?!\W{1,3}(0|false)\b)|\b(?!received|started|picked)[a-z]{3,20}ed [1-9]"
)
"""Matches a program's report that it has completed a piece of work, such as `job done` or `indexed 40 pages`."""
_NEGATION = re.compile(r"(?i)\b(not|cannot|can't|unable|failed)\b(?!\W{1,3}0\b)")


class LoggedRequest(NamedTuple):
    """A request in an access log."""

    at: float
    status: int


class LineGroup(Struct, frozen=True):
    """All occurrences of one message in a program's output."""

    text: str
    """The text of the latest occurrence."""
    times: tuple[float, ...]
    """The Unix time of each occurrence."""
    is_error: bool
    severity: int
    """One of the `SEVERITY_*` constants. Messages with a higher severity are quoted first."""
    has_trace: bool
    """Whether the message is an error that comes with a stack trace."""
    is_new: bool
    """True if the service's last healthy revision did not print this message. False if its output is unknown."""
    is_request: bool
    """Whether the message is the record of a request, with its status."""


def quote(text: str, chars_max: int = QUOTE_CHARS_MAX) -> str:
    """Return untrusted program output as one short line between « and », for display in a diagnosis.

    The task's node has already redacted the secret values that it knows. This function also hides text that has the
    form of a credential. It replaces « and » in the text, so that the text cannot fake the end of the quote.
    """
    text = _REDACTOR.redact(" ".join(text.split()))
    text = text.replace("«", "<").replace("»", ">")
    return f"«{shorten(text, chars_max)}»"


def normalize_line(text: str) -> str:
    """Replace the numbers, ids, dates and quoted values in a line with `#`, so that repeats of a message are equal."""
    return " ".join(_VARYING_PARTS.sub("#", text).split())


def group_lines(lines: Sequence[OutputLine], healthy_output: Collection[str] | None = None) -> list[LineGroup]:
    """Group the log lines that repeat the same message, and return the groups with the latest message first.

    Stack frames and successful requests are left out. `healthy_output` has the normalized lines that the service's last
    healthy revision printed, if they are known.
    """
    lines = [line for line in lines if line.text.strip()]
    line_texts = [line.text for line in lines]
    groups: dict[str, LineGroup] = {}
    for index, (text, suggested_cause) in enumerate(zip(line_texts, classify_log_lines(line_texts), strict=True)):
        # Detect the exception message of a stack trace. Python prints the message after the stack frames, and most
        # other runtimes print it before them.
        follows_frame = _follows_python_frame(line_texts, index)
        ends_trace = follows_frame and text[0].isidentifier()  # an exception's class name, not indented
        starts_trace = index + 1 < len(line_texts) and STACK_FRAME.match(line_texts[index + 1]) is not None

        # Skip the lines that carry no message: stack frames, successful requests and lines without any letter.
        is_indented_detail = text[0].isspace() and not _NESTED_CAUSE.match(text)
        is_frame = STACK_FRAME.match(text) or _TRACEBACK_HEADER.match(text) or (is_indented_detail and follows_frame)
        access_log_match = _ACCESS_LINE.search(text)
        is_successful_request = access_log_match is not None and access_log_match["status"] < "400"
        if is_frame or is_successful_request or not any(map(str.isalpha, text)):
            continue

        # Rate the message, from these properties:
        # - `is_minor`: it is an indented detail, a failed request, or logged as warning, info or debug.
        # - `is_error`: it ends a stack trace, or has a word such as "error" and is not minor.
        # - `reports_failure`: it has any wording of a failure, even if it is minor.
        level_field = _LEVEL_FIELD.search(text)
        level_start = level_field.start() if level_field else 0
        level = _LOG_LEVEL.search(text[level_start : level_start + LOG_PREFIX_CHARS])
        has_minor_level = level and (level["warning"] or level["info"])
        is_minor = bool(is_indented_detail or access_log_match or has_minor_level)
        is_warning = bool(access_log_match or (level and level["warning"]))
        is_error = ends_trace or (not is_minor and _ERROR_WORD.search(text) is not None)
        reports_failure = bool(is_error or suggested_cause or _FAILURE_PHRASE.search(text) or _ERROR_WORD.search(text))
        # A line such as "exiting" only follows the real error, so it must not outrank that error.
        is_serious_failure = reports_failure and (is_error or not is_minor)
        if is_serious_failure and not EXIT_ANNOUNCEMENT.search(text):
            severity = SEVERITY_ERROR
        elif reports_failure or is_warning or PROBLEM_WORDING.search(text):
            severity = SEVERITY_WARNING
        else:
            severity = SEVERITY_NONE
        has_trace = ends_trace or starts_trace or bool(_INLINE_TRACE.search(text))

        # Add the line to its group. Removing and reinserting the group keeps `groups` ordered by latest occurrence.
        normalized_text = normalize_line(text)
        previous = groups.pop(normalized_text, None)
        earlier_times = previous.times if previous else ()
        times = (*earlier_times, lines[index].at)
        is_new = healthy_output is not None and normalized_text not in healthy_output
        groups[normalized_text] = LineGroup(
            text,
            times,
            is_error=is_error,
            severity=severity,
            has_trace=has_trace and is_error,
            is_new=is_new,
            is_request=_HTTP_STATUS.search(text) is not None,
        )
    return list(reversed(groups.values()))


def _follows_python_frame(line_texts: Sequence[str], index: int) -> bool:
    """Return whether the line at `index` comes right after the indented lines of a Python stack frame."""
    for line in reversed(line_texts[max(index - FRAME_LOOKBACK_LINES, 0) : index]):
        if not line[0].isspace():
            return False
        if 'File "' in line:
            return True
    return False


def shows_progress(lines: Sequence[OutputLine], since: float, reports_min: int = PROGRESS_LINES_MIN) -> bool:
    """Return whether a program has reported completed work often enough since a Unix time."""
    report_count = 0
    for group in group_lines(lines):
        is_report = _PROGRESS.search(group.text) and not _NEGATION.search(group.text)
        if is_report and not group.is_error and not group.is_request:
            report_count += sum(at >= since for at in group.times)
    return report_count >= reports_min


def list_logged_requests(lines: Sequence[OutputLine]) -> list[LoggedRequest]:
    """Return the requests in an access log, oldest first, without the health checks that passed."""
    requests = []
    for line in lines:
        # A status that the program retries is that of an outgoing call.
        if (match := _HTTP_STATUS.search(line.text)) and not RETRY.search(line.text):
            status = int(match[match.lastindex or 0])  # only the capture group of the matching log format is set
            if status >= 500 or not _PROBE_PATH.search(line.text):
                requests.append(LoggedRequest(line.at, status))
    return sorted(requests)


def count_logged_requests(lines: Sequence[OutputLine], now: float) -> RequestOutcomes:
    """Count the latest requests in an access log, and their errors."""
    requests = list_logged_requests(lines)[-LOGGED_REQUESTS_MAX:]
    failure_times = [request.at for request in requests if request.status >= 500]
    last_failure_at = max(failure_times, default=now)
    return RequestOutcomes(
        requests=len(requests),
        client_errors=sum(400 <= request.status < 500 for request in requests),
        server_errors=len(failure_times),
        requests_since=sum(request.at > last_failure_at for request in requests),
        last_error_age_s=max(now - last_failure_at, 0),
    )
