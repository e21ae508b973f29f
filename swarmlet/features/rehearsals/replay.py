"""Collect a stack's real requests, and send them to its clone as a browser behind the ingress would.

Requests go only to the clone's tasks, wherever a redirect or a page points. Nothing here logs or stores a path.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from aiohttp import CookieJar
from msgspec.structs import replace
from yarl import URL

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.dataplane.ingress.heads import Fields
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.rules import ANY_HOST, Rule
from swarmlet.dataplane.ingress.samples import URLS_MAX, merge_samples
from swarmlet.features.rehearsals.core.assets import PageOutline
from swarmlet.features.rehearsals.core.responses import (
    Failure,
    Omission,
    PortTarget,
    Request,
    RequestSet,
    Response,
    Responses,
)
from swarmlet.features.rehearsals.routing import Delivery, ReleaseRouter, list_ports
from swarmlet.features.rehearsals.task_http import CloneClient, TaskResponse
from swarmlet.model.databases import looks_like_database
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.spec import ServiceSpec
from swarmlet.network.routing.stats_rpc import SAMPLED_URLS, SampleQuery
from swarmlet.node.contention import timeout_in_own_time

PORTS_MAX = 20
ASSETS_MAX = 100
REFERENCES_MAX = 1000
CONCURRENT_REQUESTS_MAX = 4
REDIRECTS_MAX = 10
URL_CHARS_MAX = 4096
COOKIE_BYTES_MAX = 16 << 10
COOKIES_MAX = 50
RETRY_DELAYS_S = (0.2, 1.0)
PAGES_TIMEOUT_S = 240.0
ASSETS_TIMEOUT_S = 90.0
REDIRECT_STATUSES = (301, 302, 303, 307, 308)
PAGE_ACCEPT = b"text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"
USER_AGENT = b"Mozilla/5.0 (compatible; swarmlet-rehearsal)"
NO_SAMPLES = "real requests: the ingress has recorded no GET request to replay"


async def collect_requests(
    agent: AgentContext, network: PeerNetwork, stack: StackName, specs: Mapping[str, ServiceSpec], *, uses_samples: bool
) -> RequestSet:
    """Return the requests for a rehearsal of a stack, given the decrypted specs of its current release."""
    snapshot = agent.take_snapshot()
    router = ReleaseRouter(agent, stack, specs)
    ports = [port for port in list_ports(specs) if not looks_like_database(specs[port.service])]
    sampled_urls: list[URL] = []
    not_checked = []
    if router.rules and uses_samples:
        sampled_urls, unreachable_names = await _fetch_samples(snapshot, network, stack)
        if unreachable_names:
            not_checked.append(f"real requests on unreachable nodes: {', '.join(unreachable_names)}")
        elif not sampled_urls:
            not_checked.append(NO_SAMPLES)
    elif router.rules or ports:
        not_checked.append("real requests" if router.rules else "real requests: only the ingress samples them")

    # A sample shows the scheme that a route's clients use, and a real name for its wildcard.
    origins = {router.find_rule(url): url.origin() for url in reversed(sampled_urls)}
    own_urls = []
    for rule in router.rules:
        origin = origins.get(rule) or _build_origin(rule, snapshot)
        own_urls.append(str(origin.with_path(rule.path, encoded=True)))
    requests = [Request(url, is_own_path=True) for url in dict.fromkeys(own_urls)]
    for port in ports[:PORTS_MAX]:
        requests.append(Request(f"http://localhost:{port.published or port.target}/", port, is_own_path=True))
    if len(ports) > PORTS_MAX or len(requests) > URLS_MAX:
        not_checked.append("some routes or ports: there are too many")
    requests += [Request(url) for url in map(str, sampled_urls) if url not in own_urls]
    return RequestSet(stack, tuple(requests[:URLS_MAX]), tuple(not_checked))


async def replay(
    agent: AgentContext, network: PeerNetwork, clone: StackName, specs: Mapping[str, ServiceSpec], requests: RequestSet
) -> Responses:
    """Send requests to a clone, and then request the scripts and styles that its pages reference.

    `specs` are the decrypted specs of the original stack, in the release that the clone runs. Raises `SwarmletError` if
    a node of the clone cannot be reached.
    """
    router = ReleaseRouter(agent, requests.stack, specs)
    browser = _Browser(router, CloneClient(agent.take_snapshot, network, clone))
    pages = await browser.fetch_all(requests.requests, PAGE_ACCEPT, PAGES_TIMEOUT_S)
    references = sorted(browser.references, key=lambda reference: reference.url)
    assets = dict.fromkeys(references, Response(Omission.TIME))
    assets |= await browser.fetch_all(references[:ASSETS_MAX], b"*/*", ASSETS_TIMEOUT_S)

    not_checked = list(requests.not_checked)
    if any(isinstance(asset.status, Omission) for asset in assets.values()):
        not_checked.append("some scripts and styles")
    used_rules = {router.find_rule(URL(request.url, encoded=True)) for request in pages if request.port is None}
    if not used_rules.issuperset(router.rules):
        not_checked.append("routes that no known request matches")
    private_paths = tuple(rule.path for rule in router.rules if rule.is_path_private)
    return Responses(pages, assets, tuple(not_checked), private_paths)


async def _fetch_samples(
    snapshot: ClusterSnapshot, network: PeerNetwork, stack: StackName
) -> tuple[list[URL], list[str]]:
    """Return the URLs that the ingress nodes have sampled, and the names of the nodes that did not respond."""
    stored = snapshot.state.stacks.get(stack)
    unreachable_names = []

    async def fetch(node: NodeId) -> list[str]:
        observed = snapshot.observed.nodes.get(node)
        if stored is None or (observed is not None and not observed.serves_ingress):
            return []
        try:
            return await network.call(node, SAMPLED_URLS, SampleQuery(stack, stored.created))
        except CallFailed:
            unreachable_names.append(snapshot.node_name(node))
            return []

    samples = await run_all(*map(fetch, snapshot.state.nodes))
    urls = [_resolve_link(URL(), text, is_encoded=True) for text in merge_samples(samples)]
    return list(filter(None, urls)), sorted(unreachable_names)


def _build_origin(rule: Rule, snapshot: ClusterSnapshot) -> URL:
    host = "localhost" if rule.host == ANY_HOST else rule.host.replace("*", "rehearsal")
    if snapshot.https_port:
        return URL.build(scheme="https", host=host, port=snapshot.https_port)
    return URL.build(scheme="http", host=host, port=min(snapshot.http_ports, default=None))


def _resolve_link(base: URL, link: str, *, is_encoded: bool = False) -> URL | None:
    """Return the absolute form of an untrusted link, or None unless it is a valid HTTP URL."""
    with suppress(ValueError):
        url = base.join(URL(link, encoded=is_encoded)).with_fragment(None)
        if url.scheme in ("http", "https") and url.host and url.port and len(str(url)) <= URL_CHARS_MAX:
            return url
    return None


class _Browser:
    """The client of one replay."""

    def __init__(self, router: ReleaseRouter, client: CloneClient) -> None:
        self._router = router
        self._client = client
        self.references: set[Request] = set()
        """The stack's own scripts and styles that the fetched pages reference."""

    async def fetch_all(self, requests: Sequence[Request], accept: bytes, timeout_s: float) -> dict[Request, Response]:
        """Fetch requests in their order, a few at a time."""
        responses = dict.fromkeys(requests, Response(Omission.TIME))
        pending = iter(requests)

        async def fetch_pending() -> None:
            for request in pending:
                responses[request] = await self._follow_redirects(request, accept)

        with suppress(TimeoutError):
            async with timeout_in_own_time(timeout_s, self._client.measure_delay):
                await run_all(*(fetch_pending() for _ in range(CONCURRENT_REQUESTS_MAX)))
        return responses

    async def _follow_redirects(self, request: Request, accept: bytes) -> Response:
        url = URL(request.url, encoded=True)
        port = request.port
        cookies = CookieJar(unsafe=True, quote_cookie=False)  # `unsafe` admits hosts that are IP addresses
        redirected_to = ""
        # A URL may recur with a new cookie, so only the length of a chain shows a loop.
        for _ in range(REDIRECTS_MAX + 1):
            response, location = await self._fetch(url, port, accept, cookies)
            is_redirect = response.status in REDIRECT_STATUSES and location
            target = _resolve_link(url, location) if is_redirect else None
            if target is None:
                return replace(response, redirected_to=redirected_to)
            redirected_to = str(target.with_query(None))
            next_request = self._follow_link(target, url, port)
            if next_request is None:
                return replace(response, redirected_to=redirected_to)
            url = target
            port = next_request.port
        return Response(Failure.LOOP)

    def _follow_link(self, target: URL, referrer: URL, port: PortTarget | None) -> Request | None:
        """Return the request for a link, or None if it leads out of the stack."""
        if port is not None and target.raw_host == referrer.raw_host:
            is_same_port = target.scheme == "http" and target.port in (referrer.port, port.target)
            return Request(str(target), port) if is_same_port else None
        return Request(str(target)) if self._router.is_within_stack(target, referrer) else None

    async def _fetch(
        self, url: URL, port: PortTarget | None, accept: bytes, cookies: CookieJar
    ) -> tuple[Response, str]:
        """Send one request, and return its response and its Location header."""
        try:
            delivery = self._router.route(url, port, _build_fields(url, accept, cookies))
        except IngressGeneratedResponse as generated:
            location = dict(generated.fields).get(b"Location", b"")
            return Response(int(generated.status)), location.decode(errors="replace")
        if isinstance(delivery, Response):
            return delivery, ""
        if not self._client.has_service(delivery.service):
            return Response(Omission.NOT_CLONED), ""

        reply = await self._send_with_retries(delivery)
        if reply.status == 429:  # the replay itself has caused this
            return Response(Omission.RATE_LIMIT), ""
        cookies.update_cookies_from_headers(reply.headers.get("set-cookie", [])[:COOKIES_MAX], url)
        is_empty = reply.is_complete and not reply.body.strip()
        status = reply.status or Failure.NO_RESPONSE
        response = Response(status, is_empty=is_empty, is_html=reply.is_html, is_guarded=delivery.is_guarded)
        if response.is_success and response.is_html:
            outline, links = await asyncio.to_thread(_read_page, url, bytes(reply.body))
            self._add_references(links, url, port)
            response = replace(response, has_password_field=outline.has_password_field)
        return response, reply.get("location")

    async def _send_with_retries(self, delivery: Delivery) -> TaskResponse:
        """Repeat a failed request, since a clone has cold caches and the lowest priority. A slow one only once."""
        retry_until = time.monotonic() + delivery.timeout_s
        reply = await self._client.send(delivery.service, delivery.port, delivery.data, delivery.timeout_s)
        for delay_s in RETRY_DELAYS_S:
            if 0 < reply.status < 500:
                break
            await asyncio.sleep(delay_s)
            reply = await self._client.send(delivery.service, delivery.port, delivery.data, delivery.timeout_s)
            if time.monotonic() >= retry_until:
                break
        return reply

    def _add_references(self, links: Iterable[URL], page: URL, port: PortTarget | None) -> None:
        for link in links:
            if len(self.references) < REFERENCES_MAX and (request := self._follow_link(link, page, port)):
                self.references.add(request)


def _read_page(url: URL, body: bytes) -> tuple[PageOutline, list[URL]]:
    outline = PageOutline(body)
    base = _resolve_link(url, outline.base) or url
    links = [_resolve_link(base, reference) for reference in outline.references]
    return outline, list(filter(None, links))


def _build_fields(url: URL, accept: bytes, cookies: CookieJar) -> Fields:
    fields = [(b"User-Agent", USER_AGENT), (b"Accept", accept)]
    pairs = [f"{name}={cookie.coded_value}" for name, cookie in cookies.filter_cookies(url).items()]
    if pairs:
        fields.append((b"Cookie", "; ".join(pairs).encode()[:COOKIE_BYTES_MAX]))
    return fields
