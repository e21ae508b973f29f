"""Follows a failure that has no known cause to the dependency that produced its evidence.

Such a dependency is ready, and has no problem of its own: a database that refuses writes, or a backend that answers
with errors. These signs lead to it, the strongest first:

1. The caller's error repeats a message of the dependency.
2. The caller's error names the dependency or its kind of database, or can only come from that dependency.
3. The dependency logs a message whenever the caller fails.
4. The dependency has just been changed, and the caller has not.

Servers also report the mistakes of their clients. The caller then remains the subject, and the dependency is named.
This module chooses a service and a line, and never a cause.
"""

import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.features.diagnosis.core import calls, timeline
from swarmlet.features.diagnosis.core.cases import CallerReport, TaskSymptom, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import RootCause
from swarmlet.features.diagnosis.core.output import SEVERITY_ERROR
from swarmlet.features.diagnosis.core.phrases import classify_log_lines
from swarmlet.features.diagnosis.core.ranking import RankedMessage
from swarmlet.features.diagnosis.core.rules.serving import SERVER_SIDE_ERRORS
from swarmlet.model.databases import identify_image
from swarmlet.model.quantities import format_duration

MESSAGES_COMPARED_MAX = 10
SHARED_CHARS_MIN = 16
"""Two messages are the same error if they share a run of words with this many letters."""
COINCIDENCE_MIN = 0.4
RECENT_CHANGE_S = 900.0
_WORD = re.compile(r"""(?<![\w./-])[A-Za-z]{2,}(?![\w/=-]|\.\w|":)""")
"""Matches a word of prose, as opposed to a part of a path, a class name or a field name."""
_CLIENT_MISTAKE = re.compile(
    r"(?i)authenticat|unauthori[sz]ed|(access|permission) denied for|syntax|duplicate|violates"
    r"|does(n't| not) exist|unknown (column|command|database)|invalid input|wrong ?(type|number)|too long for"
    r"|\b(http|status|error|code|returned)\W{1,3}4\d\d\b"
)
"""Matches a server's refusal that is about the request, and not about the server."""
_DATABASE_STATE = re.compile(
    r"(?i)\b(used memory|replica|read.?only (transaction|mode)|deadlock|lock wait|in recovery|unable to persist"
    r"|(too many|number of) (clients|connections))\b"
)
"""Matches a refusal that is about the state of a database."""
_LOST_CLIENT = re.compile(
    r"(?i)(from|to|on) client|client (closed|disconnect|prematurely)|aborted connection|broken pipe"
)
"""Matches a server's message that a client has gone, which is an effect of that client's failure."""
_SERVER_ERROR_STATUS = re.compile(r"(?i)\b(http|status|error|code|returned|answered|got)\W{1,3}5\d\d\b")
_NOT_A_HOST = re.compile(r"(?<!host=)'[^' ]*'|(?<![:/])/[\w./-]+")
"""Matches a quoted value or a path, in which a service's name is only a word."""


class Source(NamedTuple):
    """The dependency that produced the evidence of a caller's failure."""

    case: TaskUnderDiagnosis
    """A task of the dependency, examined in the light of the caller's failures."""
    summary: str
    """A phrase that follows the dependency's name, and quotes no output."""
    line: str
    """The line that leads to the dependency, from either service. May be empty."""
    blames_caller: bool = False
    """Whether the line is about a mistake of the caller, or the caller is the service that has changed."""


def find_source(caller: TaskUnderDiagnosis) -> Source | None:
    """Return the dependency from which a task's failure comes, if any sign leads to one."""
    if not caller.failure_record.failures:
        return None
    errors = tuple(message.group.text for message in caller.leading_messages if _may_be_remote(message))
    report = CallerReport(caller.failure_record)
    dependencies = []
    for dependency in timeline.find_dependencies(caller):
        if not dependency.is_failing:  # a failing dependency has a problem of its own
            dependencies.append(replace(dependency, caller_report=report))
    called_ids = calls.find_called_services(caller)
    direct_dependencies = [dependency for dependency in dependencies if dependency.service.id in called_ids]

    for sources in (
        _find_repeated_messages(caller, errors, dependencies),
        _find_named_dependencies(caller, errors, direct_dependencies),
        _find_coinciding_messages(caller, dependencies),
        _find_changed_dependencies(caller, direct_dependencies),
    ):
        if source := next(sources, None):
            is_only_caller_changed = _was_just_changed(caller) and not _was_just_changed(source.case)
            is_only_source_changed = _was_just_changed(source.case) and not _was_just_changed(caller)
            is_failed_login = classify_log_lines([source.line]) == [RootCause.BAD_CREDENTIALS]
            is_mistake = is_failed_login or _CLIENT_MISTAKE.search(source.line) is not None
            return source._replace(blames_caller=is_only_caller_changed or (is_mistake and not is_only_source_changed))
    return None


def _may_be_remote(message: RankedMessage) -> bool:
    """Return whether a message may be about another service, unlike one about a missing module or an unknown host."""
    (claim,) = classify_log_lines([message.group.text])
    remote_claims = (*SERVER_SIDE_ERRORS, RootCause.DEPENDENCY_MISSING, RootCause.BAD_CREDENTIALS)
    return not message.group.is_request and (claim is None or claim in remote_claims)


def _find_repeated_messages(
    caller: TaskUnderDiagnosis, errors: tuple[str, ...], dependencies: list[TaskUnderDiagnosis]
) -> Iterator[Source]:
    """Yield the dependencies that logged a problem around the failures, which one of the caller's `errors` repeats."""
    for dependency in dependencies:
        if dependency.serves_requests:
            continue  # services that are built alike print the same noise
        for message in dependency.ranked_messages[:MESSAGES_COMPARED_MAX]:
            if not (message.group.severity and message.matched_failures) or message.group.is_request:
                continue
            if any(_share_wording(error, message.group.text) for error in errors):
                summary = f"reports the error with which {caller.service.id} fails"
                yield Source(_relay_error(dependency, message.group.text), summary, message.group.text)


def _find_named_dependencies(
    caller: TaskUnderDiagnosis, errors: tuple[str, ...], dependencies: list[TaskUnderDiagnosis]
) -> Iterator[Source]:
    """Yield the dependencies that one of the caller's `errors` refers to."""
    databases = [dependency for dependency in dependencies if identify_image(dependency.task.template.image)]
    backends = [dependency for dependency in dependencies if not identify_image(dependency.task.template.image)]
    for error in errors:
        text = _NOT_A_HOST.sub(" ", error)
        named_ids = {service.id for service in calls.find_mentioned_services(caller, text)}
        suspects = [dependency for dependency in dependencies if dependency.service.id in named_ids]
        # A client library reports a failed connection under its own name, even if the address is wrong.
        if classify_log_lines([error]) != [RootCause.DEPENDENCY_MISSING]:
            suspects += [database for database in databases if _names_kind(text, database)]
        if len(databases) == 1 and _DATABASE_STATE.search(error):
            suspects += databases
        if len(backends) == 1 and _SERVER_ERROR_STATUS.search(error):
            suspects += backends

        for suspect in suspects:
            # A backend's own account is better than the status that its caller got. A database sends its reason along.
            own_message = None if identify_image(suspect.task.template.image) else _find_coinciding_message(suspect)
            line = own_message.group.text if own_message else error
            yield Source(_relay_error(suspect, error), f"fails the calls of {caller.service.id}", line)


def _names_kind(text: str, database: TaskUnderDiagnosis) -> bool:
    """Return whether a text has the name of a database's kind, as the names of client libraries and their errors do."""
    kind = identify_image(database.task.template.image)
    return kind is not None and kind.removesuffix("db") in text.lower()


def _find_coinciding_messages(caller: TaskUnderDiagnosis, dependencies: list[TaskUnderDiagnosis]) -> Iterator[Source]:
    """Yield the dependencies that log a message with each failure of a caller that has no explanation of its own."""
    own_messages = [message.group for message in caller.leading_messages if not message.group.is_request]
    has_own_trace = any(group.has_trace for group in own_messages) and not calls.find_call_errors(caller)
    if has_own_trace or caller.symptom is TaskSymptom.CRASHES:
        return

    called_ids = calls.find_called_services(caller)
    sources = []
    for dependency in dependencies:
        message = _find_coinciding_message(dependency)
        if message is None or dependency.serves_requests:
            continue
        # Any server may log each call. A line that is no error counts only if the caller has none of its own, and an
        # ordinary line only in a backend that the caller calls itself.
        is_backend = dependency.service.id in called_ids and not identify_image(dependency.task.template.image)
        is_only_lead = not own_messages and (message.group.severity or is_backend)
        if message.group.severity == SEVERITY_ERROR or is_only_lead:
            summary = f"logs the same message whenever {caller.service.id} fails"
            sources.append((message.relevance, Source(dependency, summary, message.group.text)))
    sources.sort(key=lambda entry: -entry[0])
    yield from (source for _, source in sources)


def _find_changed_dependencies(caller: TaskUnderDiagnosis, dependencies: list[TaskUnderDiagnosis]) -> Iterator[Source]:
    """Yield the dependencies that the last deploy has just changed, unless it changed the caller too."""
    if _was_just_changed(caller):
        return
    for dependency in dependencies:
        if dependency.revision and _was_just_changed(dependency):
            age = format_duration(caller.facts.at - dependency.revision.started_at)
            messages = caller.leading_messages or dependency.leading_messages
            line = messages[0].group.text if messages else ""
            yield Source(dependency, f"was changed {age} ago, and its caller {caller.service.id} fails", line)


def _find_coinciding_message(dependency: TaskUnderDiagnosis) -> RankedMessage | None:
    """Return a dependency's best message among those that accompany its caller's failures."""
    for message in dependency.leading_messages:
        is_effect = message.group.is_request or _LOST_CLIENT.search(message.group.text)
        if message.coincidence >= COINCIDENCE_MIN and not is_effect:
            return message
    return None


def _relay_error(dependency: TaskUnderDiagnosis, error: str) -> TaskUnderDiagnosis:
    """Attribute an error to a dependency, so that its claim is compared with that service's counters."""
    assert dependency.caller_report is not None
    return replace(dependency, caller_report=dependency.caller_report._replace(error=error))


def _was_just_changed(case: TaskUnderDiagnosis) -> bool:
    """Return whether the last deploy was recent, and replaced a healthy revision of the task's service."""
    revision = case.revision
    if revision is None or revision.healthy_before is None or not case.service.is_in_last_deploy:
        return False
    return case.facts.at - revision.started_at <= RECENT_CHANGE_S


def _share_wording(one: str, other: str) -> bool:
    """Return whether two lines have a long run of words in common."""
    words = _WORD.findall(one.lower())
    match = SequenceMatcher(None, words, _WORD.findall(other.lower()), autojunk=False).find_longest_match()
    shared_words = words[match.a : match.a + match.size]
    return len(shared_words) > 1 and sum(map(len, shared_words)) >= SHARED_CHARS_MIN
