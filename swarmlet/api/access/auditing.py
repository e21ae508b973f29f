"""Which requests the audit log records: every change, every denial, and every read of secrets or of a backup.

A record has the method and the path, never the query, a header or the body. Of an error it has the status and the
names of the broken rules, never the message: that may quote what was sent.
A change is answered only when its record is on disk; writes of `/v1/kv` do not wait for that.
"""

import re

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet.api.access.callers import CALLER
from swarmlet.api.requests import COMMITTED_AS, PEER, is_dry_run
from swarmlet.api.rights import PRINCIPAL, Right, requirement_of
from swarmlet.api.schema import PROBLEM_TYPE, REVISION_HEADER, Problem
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import KV_TARGETS, AuditOutcome
from swarmlet.model.access import Principal
from swarmlet.model.token_forms import API_TOKEN_PREFIX, JOIN_TOKEN_PREFIX

READING = ("GET", "HEAD")
DENIALS = (401, 403, 429)
IS_RECORDED = web.RequestKey("its handler has made the records", bool)
BACKUP = "/v1/backup"
TOKEN_LIKE = re.compile(f"(?:{API_TOKEN_PREFIX}|{JOIN_TOKEN_PREFIX}|eyJ)[^/]{{16,}}")
"""People paste a token where its name belongs."""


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
    who = principal.name if principal else ""
    audit.record(who, method, TOKEN_LIKE.sub("(token)", path), outcome, source, revision, reason)


def _record_failure(
    audit: AuditLog,
    principal: Principal | None,
    source: str,
    method: str,
    path: str,
    response: web.StreamResponse,
    may_change: bool,
) -> None:
    """`may_change`: the request is a change, and its caller has the right to it."""
    status = response.status
    if method in READING and status not in DENIALS:
        return
    reason, is_certain = f"{status} {response.reason}", status < 500 or status == 507
    body = response.body if isinstance(response, web.Response) and response.content_type == PROBLEM_TYPE else None
    if status not in DENIALS and isinstance(body, bytes):
        problem = Problem.model_validate_json(body)
        reason = ", ".join([reason, *sorted({each.rule for each in problem.refusals or ()})])
        is_certain = is_certain or bool(problem.nothing_done)
    outcome: AuditOutcome = "denied" if status in DENIALS else "unknown" if may_change and not is_certain else "refused"
    record_request(audit, principal, source, method, path, outcome, reason=reason)


@web.middleware
async def audit_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """The outermost one: errors have become answers here."""
    response = None
    try:
        response = await handler(request)
    finally:
        has_changed = IS_RECORDED not in request and _record(request, response)
    if has_changed and not request.path.startswith(KV_TARGETS):
        await request.app[PEER].audit.flush()
    return response


def _record(request: web.Request, response: web.StreamResponse | None) -> bool:
    """Whether it has recorded a change. Without a response the client has gone, which undoes nothing."""
    principal, needed = request.get(PRINCIPAL), requirement_of(request.match_info.handler)
    source = request[CALLER].source if CALLER in request else request.remote or ""
    asked = (request.app[PEER].audit, principal, source, request.method, request.path)
    right = needed.right if needed else None
    has_right = principal is not None and right is not None and principal.may_anywhere(right)
    may_change = has_right and request.method not in READING and not is_dry_run(request)
    if response is not None and response.status >= 400:
        _record_failure(*asked, response, may_change)
        return False
    revision = int(response.headers.get(REVISION_HEADER, 0)) if response is not None else 0
    if response is None and principal is None and right is not None:
        record_request(*asked, "denied", reason="the client left before it was authenticated")
    elif may_change:
        record_request(*asked, "unknown" if response is None else "done", revision, request.get(COMMITTED_AS, ""))
    elif has_right and (right in (Right.READ_SECRETS, Right.EXEC) or request.path == BACKUP):
        record_request(*asked, "read", revision)
    return may_change
