"""Conversion of API errors to RFC 9457 problem documents."""

import re
from collections.abc import Callable, Mapping

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import ValidationError

from swarmlet.api.queries import InvalidQuery
from swarmlet.api.schema import PROBLEM_TYPE, REVISION_HEADER, Problem, ProblemType, RefusalView, RemedyView
from swarmlet.cluster.pki.envelope import BadEnvelope
from swarmlet.cluster.pki.host_certificates import CertificateRefused
from swarmlet.cluster.pki.vault import NoDataKey
from swarmlet.cluster.raft.leader_calls import NoLeader, RaftRequestRejected, TooManyWrites
from swarmlet.cluster.store.limits import InvalidKey, StoreFull, TransactionRefused
from swarmlet.cluster.transport import BUSY, PeerBusy, PeerTimeout, PeerUnavailable, RemoteError
from swarmlet.errors import ErrorWithStatus, SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.losses import LossRefused, OnlyCopyRefused
from swarmlet.model.validation_faults import InvalidField, describe_validation_error
from swarmlet.node.loop import NoContainerYet, NothingToRetry, UnknownTask
from swarmlet.workloads.admission import AdmissionError, RefusalKind

NODE_NAME = web.AppKey[Callable[[NodeId], str]]("node_name")
PEER_ID = re.compile(r"\bpeer ([0-9a-f]{16})\b")

log = structlog.get_logger()

RETRY_AFTER_S = 1
PRESERVED_HEADERS = (REVISION_HEADER, "Allow", "WWW-Authenticate")
REFUSAL_STATUSES = {
    RefusalKind.INVALID: (422, "Refused"),
    RefusalKind.CONFLICT: (409, "Conflict"),
    RefusalKind.UNKNOWN: (404, "Not found"),
    RefusalKind.FORBIDDEN: (403, "Forbidden"),
}
ERROR_STATUSES: tuple[tuple[type[SwarmletError], int, str], ...] = (
    (NoLeader, 503, "No leader"),
    (RaftRequestRejected, 503, "No leader"),
    (TooManyWrites, 503, "Too busy"),
    (PeerBusy, 503, "Too busy"),
    (NoDataKey, 503, "No data key"),
    (PeerUnavailable, 502, "Peer not reachable"),
    (PeerTimeout, 504, "Peer timed out"),
    (RemoteError, 502, "Peer refused"),
    (InvalidKey, 400, "Bad key"),
    (InvalidQuery, 400, "Bad Request"),
    (StoreFull, 507, "Store full"),
    (TransactionRefused, 413, "Too large"),
    (UnknownTask, 404, "Not found"),
    (NoContainerYet, 404, "No log yet"),
    (CertificateRefused, 422, "Refused"),
    (BadEnvelope, 400, "Bad value"),
    (NothingToRetry, 409, "Refused"),
    (SwarmletError, 409, "Refused"),
)
"""The HTTP status and title for each error type. The first match wins, so subclasses come first."""
REMOTE_ERROR_TYPES: Mapping[str, type[SwarmletError]] = {
    StoreFull.__name__: StoreFull,
    TooManyWrites.__name__: TooManyWrites,
    BUSY: TooManyWrites,
    UnknownTask.__name__: UnknownTask,
    NoContainerYet.__name__: NoContainerYet,
    NothingToRetry.__name__: NothingToRetry,
}
"""Error types by the code that another node returns."""


class NotFound(web.HTTPNotFound):
    """An HTTP 404 response with a message."""

    def __init__(self, message: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(text=message, headers=headers)


def problem_response(problem: Problem, original_headers: Mapping[str, str] | None = None) -> web.Response:
    """Build an HTTP error response (RFC 9457). `original_headers` are those of the response that it replaces."""
    headers = {}
    if original_headers:
        headers = {name: original_headers[name] for name in PRESERVED_HEADERS if name in original_headers}
    if problem.status in (429, 503):
        headers["Retry-After"] = str(RETRY_AFTER_S)
    return web.Response(
        text=problem.model_dump_json(exclude_none=True),
        status=problem.status,
        content_type=PROBLEM_TYPE,
        headers=headers,
    )


@web.middleware
async def problem_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert exceptions from handlers into problem responses."""
    try:
        return await handler(request)
    except ConnectionError:
        raise  # the client has disconnected
    except Exception as error:
        if isinstance(error, web.HTTPException) and error.status < 400:
            raise
        return _error_response(error, request)


def _error_response(error: Exception, request: web.Request) -> web.Response:
    """Build the problem response for an exception."""
    if isinstance(error, ValidationError):
        error = describe_validation_error(error)
    match error:
        case web.HTTPException():
            problem = Problem(title=error.reason, status=error.status, detail=error.text or error.reason)
            if error is request.match_info.http_exception:  # the router's own 404 or 405, not a handler's
                problem.type = ProblemType.UNKNOWN_ROUTE
            return problem_response(problem, error.headers)
        case InvalidField():
            problem = Problem(title="Bad request", status=422, detail=str(error))
        case AdmissionError():
            problem = _problem_from_refusals(error)
        case LossRefused():
            problem_type = ProblemType.ONLY_COPY if isinstance(error, OnlyCopyRefused) else ProblemType.LOSSES_CHANGED
            problem = Problem(type=problem_type, title="Conflict", status=409, detail=str(error), lost=error.losses)
        case ErrorWithStatus():
            problem = Problem(title=error.title, status=error.status, detail=str(error))
        case SwarmletError():
            status, title = next((code, title) for kind, code, title in ERROR_STATUSES if _is_error_type(error, kind))
            safe_to_retry = True if _certainly_had_no_effect(error) else None  # None omits the field
            detail = _name_peers(str(error), request)
            problem = Problem(title=title, status=status, detail=detail, safe_to_retry=safe_to_retry)
            if _is_error_type(error, NoContainerYet):
                problem.type = ProblemType.NO_LOG_YET
        case _:
            # An internal bug. The client gets only the exception type; the details go to the log.
            log.error("request_failed", method=request.method, path=request.path, exc_info=error)
            detail = f"{type(error).__name__}: the agent's log has the details"
            problem = Problem(title="Internal error", status=500, detail=detail)
    if isinstance(error, SwarmletError):
        _add_remedy(problem, error)
    return problem_response(problem)


def _add_remedy(problem: Problem, error: SwarmletError) -> None:
    """Add the parts of an error's message from which a client words its own."""
    if error.attached_remedy:
        problem.cause = error.bare_message
        problem.remedy = RemedyView.from_sources(error.attached_remedy)
        if problem.refusals:
            problem.refusals[0].detail = error.attached_remedy.append_to(problem.refusals[0].detail)
    if isinstance(error, InvalidField) and error.path:
        problem.cause = error.reason
        problem.field = error.path


def _name_peers(message: str, request: web.Request) -> str:
    """Replace each "peer ID" in an error message of the transport with "node NAME", which users recognize."""
    find_name = request.app.get(NODE_NAME, str)  # the default, `str`, leaves the id as it is
    return PEER_ID.sub(lambda peer: f"node {find_name(NodeId(peer[1]))}", message)


def _problem_from_refusals(refused: AdmissionError) -> Problem:
    """Build the problem for a change that admission refused. The first refusal gives its status and location."""
    views = [
        RefusalView.from_sources(
            refusal,
            detail=str(refusal),
            file=refusal.file or None,
            line=refusal.line or None,
            column=refusal.column or None,
        )
        for refusal in refused.refusals
    ]
    status, title = REFUSAL_STATUSES[refused.refusals[0].kind]
    return Problem.from_sources(
        views[0],
        type=ProblemType.OTHER,
        safe_to_retry=None,
        lost=None,
        cause=None,
        field=None,
        remedy=None,
        title=title,
        status=status,
        detail=str(refused),
        refusals=views,
    )


def _certainly_had_no_effect(error: SwarmletError) -> bool:
    """Return whether a failed write was never executed: the leader was too busy, or it was not sent to any leader."""
    was_never_sent = isinstance(error, NoLeader) and not error.asked
    return _is_error_type(error, TooManyWrites) or was_never_sent


def _is_error_type(error: SwarmletError, kind: type[SwarmletError]) -> bool:
    """Check an error's type, including errors relayed from the leader or a task's node."""
    if isinstance(error, RemoteError) and error.code in REMOTE_ERROR_TYPES:
        return kind is REMOTE_ERROR_TYPES[error.code]
    return isinstance(error, kind)
