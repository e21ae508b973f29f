"""Compare the responses of two releases to the same requests. Pure.

A difference between the baselines is noise, and a request that fails under the current release never counts against the
new one. Findings quote paths, but no queries or bodies. The phrases in `not_checked` quote no paths either.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import StrEnum
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.features.rehearsals.core.assets import is_build_output
from swarmlet.model.ids import HIDDEN_PATH, StackName
from swarmlet.model.rehearsals import Finding, FindingKind

UNGROUPED_MAX = 3
PATH_CHARS_MAX = 120
MERGED_PAGES_MAX = 4
"""A release may merge this many pages into one, unless they are most of its pages."""
LOGIN_PATH = re.compile(r"(?i)(?<![a-z])(log[-_]?in|sign[-_]?in|sso|o?auth|authorize)(?![a-z])")
_INSTALLER = re.compile(r"(?i)/(install(er|ation)?|setup(-config)?|upgrade|maintenance)(\.\w+)?$")


class PortTarget(Struct, frozen=True):
    """A published TCP port."""

    service: str
    target: int
    published: int | None


class Request(Struct, frozen=True):
    """A GET request to the ingress, or to a published port."""

    url: str
    port: PortTarget | None = None
    is_own_path: bool = False
    """It asks for the path that a route declares, or for `/` of a port."""


class RequestSet(Struct, frozen=True):
    """The requests that every release of a rehearsal gets."""

    stack: StackName
    requests: tuple[Request, ...] = ()
    not_checked: tuple[str, ...] = ()
    """The samples that are missing, such as those of unreachable nodes."""


class Failure(StrEnum):
    """Why a request has ended without a status."""

    NO_RESPONSE = "no response"
    LOOP = "redirect loop"
    UNPUBLISHED = "port not published"


class Omission(StrEnum):
    """Why a request is not compared. Each value follows a number of paths."""

    PROTOCOL = "to an HTTPS or HTTP/2 backend"
    NOT_CLONED = "to a service that the clone does not run"
    TIME = "beyond the time limit"
    RATE_LIMIT = "over the application's rate limit"
    LOGIN = "behind a login"
    OUTSIDE = "redirected out of the stack"
    UNSTABLE = "with a varying status under the current release"
    FAILING = "failing under the current release too"
    NOT_HTTP = "on a published port without HTTP"


class Response(Struct, frozen=True):
    """The end of a request's chain of redirects. Its status is a redirect only if that leads out of the stack."""

    status: int | Failure | Omission
    redirected_to: str = ""
    """The last URL of the chain, without its query. Empty if there was no redirect."""
    is_empty: bool = False
    is_html: bool = False
    has_password_field: bool = False
    is_guarded: bool = False
    """The ingress would have asked for a login, which the replay has skipped."""

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx."""
        return isinstance(self.status, int) and self.status < 300

    @property
    def is_error(self) -> bool:
        """Whether a user would see an error of any kind."""
        return self.status >= 400 if isinstance(self.status, int) else isinstance(self.status, Failure)

    @property
    def is_server_failure(self) -> bool:
        """Whether there was a server error or no response."""
        return self.status >= 500 if isinstance(self.status, int) else self.status is Failure.NO_RESPONSE


class Responses(Struct, frozen=True):
    """The responses of one release."""

    by_request: Mapping[Request, Response] = {}
    assets: Mapping[Request, Response] = {}
    """The scripts and styles that this release's own pages reference."""
    not_checked: tuple[str, ...] = ()
    private_paths: tuple[str, ...] = ()
    """The paths of routes that no finding may show."""


class ResponseComparison(Struct, frozen=True):
    """The differences between the responses of two releases."""

    findings: tuple[Finding, ...]
    compared_count: int
    """The requests that worked under the current release. Those that end on the same login page count once."""
    is_broken: bool
    """A route's own path, or every compared request, now gets a server error or no response."""
    is_baseline_broken: bool
    """The current release does not work in the clone either."""
    not_checked: tuple[str, ...]


def compare_responses(baselines: Sequence[Responses], after: Responses) -> ResponseComparison:
    """Compare a release's responses with one or more replays of the same `RequestSet` under the current release."""
    omissions = Counter[Omission]()
    before: dict[Request, Response] = {}
    compared: dict[str, Response] = {}
    is_broken = False
    for request, new in after.by_request.items():
        old = _merge_baselines([baseline.by_request[request] for baseline in baselines])
        if omission := _find_omission(request, old, new):
            omissions[omission] += 1
        if isinstance(old.status, Omission) or isinstance(new.status, Omission) or old.is_server_failure:
            continue
        before[request] = old
        if old.is_success:
            compared[old.redirected_to if omission is Omission.LOGIN else request.url] = new
        if request.is_own_path and new.is_server_failure:
            is_broken = True
    if compared and all(response.is_server_failure for response in compared.values()):
        is_broken = True

    not_checked = list(after.not_checked)
    for omission, count in omissions.items():
        not_checked.append(f"{count} {'path' if count == 1 else 'paths'} {omission}")
    private_paths = list(after.private_paths)
    for baseline in baselines:
        private_paths += baseline.private_paths
    findings = _list_findings(baselines, before, replace(after, private_paths=tuple(private_paths)))
    is_baseline_broken = all(map(_is_baseline_broken, baselines))
    return ResponseComparison(findings, len(compared), is_broken, is_baseline_broken, tuple(not_checked))


def _merge_baselines(responses: Sequence[Response]) -> Response:
    """Return the response that a release has to match."""
    sent = [response for response in responses if not isinstance(response.status, Omission)]
    if not sent:
        return responses[0]
    outcomes = {(response.is_error, response.is_server_failure) for response in sent}
    if len(outcomes) > 1:
        return Response(Omission.UNSTABLE)
    # A page that is sometimes empty or redirected may be so again, but it must still not fail.
    return max(sent, key=lambda response: (response.is_empty, bool(response.redirected_to)))


def _find_omission(request: Request, old: Response, new: Response) -> Omission | None:
    """Return why the page behind a request could not be compared, if so."""
    for response in (old, new):
        if isinstance(response.status, Omission):
            return response.status
    if _lacks_http(request, old):
        return Omission.NOT_HTTP
    if _needs_login(request, old):
        return Omission.LOGIN
    if old.is_error:
        return Omission.FAILING
    stays_in_stack = old.is_success and (new.is_success or new.is_error)
    return None if stays_in_stack else Omission.OUTSIDE


def _is_baseline_broken(baseline: Responses) -> bool:
    responses = {request: reply for request, reply in baseline.by_request.items() if not _lacks_http(request, reply)}
    own_responses = [response for request, response in responses.items() if request.is_own_path]
    # A 404 or a 401 alone is no sign of a fault: many APIs have nothing else at their root.
    for group in (own_responses, list(responses.values())):
        has_failure = any(response.is_server_failure for response in group)
        if has_failure and not any(response.is_success for response in group):
            return True
    return False


def _list_findings(
    baselines: Sequence[Responses], before: Mapping[Request, Response], after: Responses
) -> tuple[Finding, ...]:
    old_assets = {_get_path(asset.url) for asset in baselines[-1].assets}
    new_assets = {_get_path(asset.url) for asset in after.assets}
    catch_all_pages = _find_catch_all_pages(before, after)
    broken: dict[str, str] = {}
    replaced: dict[str, str] = {}
    for request, old in before.items():
        new = after.by_request[request]
        change = _describe_change(request, old, new, catch_all_pages, after.private_paths)
        if not change:
            continue
        path = _get_path(request.url)
        has_vanished = old.is_success and not old.is_html and not new.is_server_failure and _is_missing(new)
        if has_vanished and not request.is_own_path and path not in new_assets and is_build_output(path, old_assets):
            replaced[_describe_request(request, after)] = f"{change}, no longer referenced"
        else:
            broken[_describe_request(request, after)] = change

    already_missing: set[str] = set()
    for baseline in baselines:
        already_missing.update(_get_path(asset.url) for asset, old in baseline.assets.items() if _is_missing(old))
    for asset, new in after.assets.items():
        if _is_missing(new) and _get_path(asset.url) not in already_missing:
            result = new.status if new.is_error else "HTML instead of a script or style"
            broken.setdefault(_describe_request(asset, after), f"referenced by a page: {result}")
    return (*_group(FindingKind.BREAKS_REQUESTS, broken), *_group(FindingKind.NOTE, replaced))


def _describe_change(
    request: Request, old: Response, new: Response, catch_all_pages: set[str], private_paths: Sequence[str]
) -> str:
    """Describe how a response has become worse, or return an empty string."""
    needed_login = _needs_login(request, old)
    needs_login = _needs_login(request, new)
    if new.is_error:
        is_worse = new.is_server_failure or not old.is_error
        return f"{old.status} → {new.status}" if is_worse and not (needed_login and needs_login) else ""

    destination = _get_destination(request, new)
    has_moved = bool(new.redirected_to) and destination != _get_destination(request, old)
    was_closed = needed_login or old.is_guarded
    is_closed = needs_login or new.is_guarded
    is_served_in_place = new.is_success and destination == _get_path(request.url)
    if was_closed and not is_closed and is_served_in_place and not new.has_password_field:
        return "needed a login → open"
    if old.is_error:
        return ""
    reaches_installer = _INSTALLER.search(destination) and not _INSTALLER.search(_get_destination(request, old))
    if has_moved and (destination in catch_all_pages or reaches_installer):
        return f"{old.status} → redirect to {_hide_private_paths(destination, private_paths)[:PATH_CHARS_MAX]}"
    if is_closed and not was_closed and not old.has_password_field:
        return f"{old.status} → needs a login"
    has_lost_content = old.is_success and not old.is_empty and new.status == 200 and new.is_empty
    return f"{old.status} → empty page" if has_lost_content else ""


def _find_catch_all_pages(before: Mapping[Request, Response], after: Responses) -> set[str]:
    """Return the paths to which many pages redirect that used to be distinct."""
    pages = set()
    sources_by_destination: dict[str, set[str]] = {}
    for request, old in before.items():
        if not old.is_success:
            continue
        source = _get_destination(request, old)
        if old.is_html:
            pages.add(source)
        destination = _get_destination(request, after.by_request[request])
        if destination != source:
            sources_by_destination.setdefault(destination, set()).add(source)
    merged_max = max(1, min(MERGED_PAGES_MAX, len(pages) // 2))
    return {destination for destination, sources in sources_by_destination.items() if len(sources) > merged_max}


def _needs_login(request: Request, response: Response) -> bool:
    if response.is_error:
        return response.status in (401, 403)
    # A page that has only moved, as to `/en/PATH` or to HTTPS, is not a login page because of its name or its form.
    if response.is_success and _get_destination(request, response).endswith(_get_path(request.url)):
        return False
    destination = _get_path(response.redirected_to) if response.is_success else response.redirected_to
    is_named_login = bool(LOGIN_PATH.search(destination)) and not LOGIN_PATH.search(_get_path(request.url))
    return response.has_password_field or is_named_login


def _lacks_http(request: Request, response: Response) -> bool:
    return request.port is not None and response.status is Failure.NO_RESPONSE


def _is_missing(asset: Response) -> bool:
    # The server of a single-page application answers every unknown path with its HTML.
    return asset.is_error or (asset.is_success and asset.is_html)


def _get_path(url: str) -> str:
    return urlsplit(url).path.rstrip("/") or "/"


def _get_destination(request: Request, response: Response) -> str:
    return _get_path(response.redirected_to or request.url)


def _hide_private_paths(path: str, private_paths: Sequence[str]) -> str:
    prefixes = [private.rstrip("/") for private in private_paths if path.startswith(private.rstrip("/"))]
    return HIDDEN_PATH + path.removeprefix(max(prefixes, key=len)) if prefixes else path


def _describe_request(request: Request, responses: Responses) -> str:
    """Name a request by its path, and by its host or port if the stack has several."""
    url = urlsplit(request.url)
    path = _hide_private_paths(url.path, responses.private_paths)[:PATH_CHARS_MAX]
    origins = {other.port or urlsplit(other.url).hostname for other in responses.by_request if other.is_own_path}
    if len(origins) <= 1:
        return f"GET {path}"
    return (
        f"GET {path} on {request.port.service}:{request.port.target}" if request.port else f"GET {url.hostname}{path}"
    )


def _group(kind: FindingKind, changes: Mapping[str, str]) -> list[Finding]:
    """Return a finding for each subject, or a single one for many subjects with the same change."""
    subjects_by_change: dict[str, list[str]] = {}
    for subject, change in changes.items():
        subjects_by_change.setdefault(change, []).append(subject)
    findings = []
    for change, subjects in subjects_by_change.items():
        shown = subjects if len(subjects) <= UNGROUPED_MAX else [f"{subjects[0]} and {len(subjects) - 1} more"]
        findings += [Finding(kind=kind, subject=subject, change=change) for subject in shown]
    return findings
