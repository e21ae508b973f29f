"""Audit logging of API requests: every change, every denial, and every read of secrets or a backup.

A record has the method and path, never the query, headers or body. For an error it has the status and the names of the
violated rules, but not the message, which may quote the request. The response to a change is sent only once its record
is on disk.
"""

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet.api.access.callers import CALLER
from swarmlet.api.agent_context import AGENT
from swarmlet.api.authorization import PRINCIPAL, get_requirement
from swarmlet.api.call import COMMIT_REASON, REVEALS_CREDENTIALS, is_dry_run
from swarmlet.api.schema import PROBLEM_TYPE, REVISION_HEADER, Problem
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import AuditOutcome
from swarmlet.model.access import Permission, Principal
from swarmlet.model.redaction import redact

READ_METHODS = ("GET", "HEAD")
DENIAL_STATUSES = (401, 403, 429)
ALREADY_AUDITED = web.RequestKey("its handler has made the records", bool)
"""Set on a request that the middleware must not audit, because it is recorded elsewhere or needs no record."""


def record_request(
    audit: AuditLog,
    principal: Principal | None,
    source: str,
    method: str,
    path: str,
    outcome: AuditOutcome,
    revision: int = 0,
    reason: str = "",
) -> None:
    """Write an audit record for a request, redacted: users sometimes paste a token or a URL instead of a name."""
    actor = principal.name if principal else ""
    audit.record(actor, method, redact(path), outcome, source, revision, redact(reason))


def _record_failure(
    audit: AuditLog,
    principal: Principal | None,
    source: str,
    method: str,
    path: str,
    response: web.StreamResponse,
    may_change: bool,
) -> None:
    """Audit a failed request. `may_change` means that it is a write that the caller is authorized to make."""
    status = response.status
    if method in READ_METHODS and status not in DENIAL_STATUSES:
        return
    reason = f"{status} {response.reason}"
    # After a server error a write may still have been committed, except for 507, which means that the store is full.
    certainly_had_no_effect = status < 500 or status == 507
    body = response.body if isinstance(response, web.Response) and response.content_type == PROBLEM_TYPE else None
    if status not in DENIAL_STATUSES and isinstance(body, bytes):
        problem = Problem.model_validate_json(body)
        reason = ", ".join([reason, *sorted({refusal.rule for refusal in problem.refusals or ()})])
        # A 503 response is marked `safe_to_retry` only if the request had no effect.
        certainly_had_no_effect = certainly_had_no_effect or bool(problem.safe_to_retry)

    outcome: AuditOutcome
    if status in DENIAL_STATUSES:
        outcome = "denied"
    elif may_change and not certainly_had_no_effect:
        outcome = "unknown"
    else:
        outcome = "refused"
    record_request(audit, principal, source, method, path, outcome, reason=reason)


@web.middleware
async def audit_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Audit each request. This is the outermost middleware, so it sees errors as responses."""
    response = None
    try:
        response = await handler(request)
    finally:
        has_recorded_change = False
        if ALREADY_AUDITED not in request:
            has_recorded_change = _audit_request(request, response)
    # The client must not see the response to a change before its record is on disk.
    if has_recorded_change:
        await request.app[AGENT].audit.flush()
    return response


def _audit_request(request: web.Request, response: web.StreamResponse | None) -> bool:
    """Audit a request and return True if it was a change.

    `response` is None if the client disconnected, which does not undo the change.
    """
    principal = request.get(PRINCIPAL)
    requirement = get_requirement(request.match_info.handler)
    source = request[CALLER].source if CALLER in request else request.remote or ""
    # The leading arguments of both `record_request` and `_record_failure`.
    record_fields = (request.app[AGENT].audit, principal, source, request.method, request.path)
    permission = requirement.permission if requirement else None  # None if the route needs no credential
    has_permission = (
        principal is not None and permission is not None and principal.has_permission_in_any_scope(permission)
    )
    may_change = has_permission and request.method not in READ_METHODS and not is_dry_run(request)

    if response is not None and response.status >= 400:
        _record_failure(*record_fields, response, may_change)
        return False

    # The request succeeded or its client disconnected. Record writes and sensitive reads, but no ordinary reads.
    revision = int(response.headers.get(REVISION_HEADER, 0)) if response is not None else 0
    has_disconnected = response is None
    needs_credential = permission is not None
    is_sensitive_read = permission in (Permission.READ_SECRETS, Permission.EXEC) or REVEALS_CREDENTIALS in request
    if has_disconnected and needs_credential and principal is None:
        record_request(*record_fields, "denied", reason="the client disconnected before it was authenticated")
    elif may_change:
        record_request(
            *record_fields, "unknown" if has_disconnected else "done", revision, request.get(COMMIT_REASON, "")
        )
    elif has_permission and is_sensitive_read:
        record_request(*record_fields, "read", revision)
    return may_change
