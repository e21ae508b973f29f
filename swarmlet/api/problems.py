"""Every error the API can give, phrased once, as RFC 9457 problem documents."""

from collections.abc import Mapping

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import ValidationError

from swarmlet.api.schema import PROBLEM_TYPE, REVISION_HEADER, Problem, RefusalView
from swarmlet.cluster.pki.envelope import BadEnvelope
from swarmlet.cluster.pki.host_certificates import CertificateRefused
from swarmlet.cluster.pki.vault import NoDataKey
from swarmlet.cluster.raft.leader_calls import NoLeader, NotTaken, TooManyWrites
from swarmlet.cluster.store.limits import InvalidKey, InvalidRequestId, StoreFull, TransactionRefused
from swarmlet.cluster.transport import BUSY, PeerBusy, PeerTimeout, PeerUnavailable, RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.node.loop import NoContainerYet, NothingToRetry, UnknownTask
from swarmlet.workloads.admission import RefusalKind, Refused

log = structlog.get_logger()

RETRY_AFTER_S = 1
KEPT_HEADERS = (REVISION_HEADER, "Allow", "WWW-Authenticate")


class CompareFailed(SwarmletError):
    """The object is not at the revision that the write was meant for. Nothing was changed."""

    def __init__(self, key: str, wanted: int, present: int) -> None:
        meant = f"store revision {wanted}" if wanted else "no such object"
        found = f"it is at store revision {present}" if present else "it does not exist"
        super().__init__(f"{key}: the write is meant for {meant}, but {found}: read it and try again")
        self.present = present


class Superseded(SwarmletError):
    """A later request of the same client was applied already, so this one's own outcome is not remembered."""

    def __init__(self, request: str) -> None:
        super().__init__(
            f"request {request} is older than the client's last one: number requests upward, one at a time"
        )


OF_REFUSALS = {
    RefusalKind.INVALID: (422, "Refused"),
    RefusalKind.IN_THE_WAY: (409, "In the way"),
    RefusalKind.UNKNOWN: (404, "Not found"),
    RefusalKind.FORBIDDEN: (403, "Forbidden"),
}
STATUS_OF: tuple[tuple[type[SwarmletError], int, str], ...] = (
    (NoLeader, 503, "No leader"),
    (NotTaken, 503, "No leader"),
    (TooManyWrites, 503, "Too busy"),
    (PeerBusy, 503, "Too busy"),
    (NoDataKey, 503, "No data key"),
    (PeerUnavailable, 502, "Peer not reachable"),
    (PeerTimeout, 504, "Peer did not answer"),
    (RemoteError, 502, "Peer refused"),
    (CompareFailed, 412, "Not as expected"),
    (Superseded, 409, "Superseded"),
    (InvalidKey, 400, "Bad key"),
    (InvalidRequestId, 400, "Bad request id"),
    (StoreFull, 507, "Store full"),
    (TransactionRefused, 413, "Too large"),
    (UnknownTask, 404, "Not found"),
    (NoContainerYet, 404, "No log yet"),
    (CertificateRefused, 422, "Refused"),
    (BadEnvelope, 400, "Bad value"),
    (NothingToRetry, 409, "Refused"),
    (SwarmletError, 409, "Refused"),
)
"""First match wins: a more special error comes first."""
TOLD_BY_A_PEER: Mapping[str, type[SwarmletError]] = {
    StoreFull.__name__: StoreFull,
    TooManyWrites.__name__: TooManyWrites,
    BUSY: TooManyWrites,
    UnknownTask.__name__: UnknownTask,
    NoContainerYet.__name__: NoContainerYet,
    NothingToRetry.__name__: NothingToRetry,
}
"""By the code that a peer gives instead of an answer."""


class NotFound(web.HTTPNotFound):
    def __init__(self, what: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(text=what, headers=headers)


def problem_response(problem: Problem, told: Mapping[str, str] | None = None) -> web.Response:
    """`told`: the headers of the answer that it takes the place of."""
    headers = {name: told[name] for name in KEPT_HEADERS if name in told} if told else {}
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
    try:
        return await handler(request)
    except ConnectionError:
        raise  # the client is gone: nobody is left to be told
    except Exception as error:
        if isinstance(error, web.HTTPException) and error.status < 400:
            raise
        return _error_response(error, request.method, request.path)


def _error_response(error: Exception, method: str, path: str) -> web.Response:
    """For the client whose request it has ended."""
    match error:
        case web.HTTPException():
            problem = Problem(title=error.reason, status=error.status, detail=error.text or error.reason)
            return problem_response(problem, error.headers)
        case ValidationError():
            problem = Problem(title="Bad request", status=422, detail=_first_fault(error))
        case Refused():
            problem = _of_refusals(error)
        case SwarmletError():
            status, title = next((code, title) for kind, code, title in STATUS_OF if _is_a(error, kind))
            present = error.present if isinstance(error, CompareFailed) else None
            nothing_done = _nothing_done(error) or None
            problem = Problem(
                title=title, status=status, detail=str(error), revision=present, nothing_done=nothing_done
            )
        case _:
            # A fault of ours. The client gets no more than its kind: the rest is for the log.
            log.error("request_failed", method=method, path=path, exc_info=error)
            detail = f"{type(error).__name__}: the agent's log has the details"
            problem = Problem(title="Internal fault", status=500, detail=detail)
    return problem_response(problem)


def _of_refusals(refused: Refused) -> Problem:
    views = [
        RefusalView.of(
            each, detail=str(each), file=each.file or None, line=each.line or None, column=each.column or None
        )
        for each in refused.refusals
    ]
    status, title = OF_REFUSALS[refused.refusals[0].kind]
    return Problem.of(views[0], title=title, status=status, detail=str(refused), refusals=views)


def _nothing_done(error: SwarmletError) -> bool:
    return _is_a(error, TooManyWrites) or (isinstance(error, NoLeader) and not error.asked)


def _is_a(error: SwarmletError, kind: type[SwarmletError]) -> bool:
    """Also where it is the error of the leader, or of a task's node, to which the request was passed."""
    if isinstance(error, RemoteError) and error.code in TOLD_BY_A_PEER:
        return kind is TOLD_BY_A_PEER[error.code]
    return isinstance(error, kind)


def _first_fault(error: ValidationError) -> str:
    fault = error.errors()[0]
    place = ".".join(str(part) for part in fault["loc"])
    return f"{place}: {fault['msg']}" if place else fault["msg"]
