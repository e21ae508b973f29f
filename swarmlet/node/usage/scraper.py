"""Scrape Prometheus metrics from local tasks, with a timeout, a size limit and no redirects or cookies.

A page with several requested metrics is fetched once. A failure gives a problem message and no value.

Tasks are untrusted. prometheus_client parses in a thread and gets only the wanted metric's lines, whose number and
length are limited. No task can spoil or hold up the readings of another stack. Problems are gossiped, so they quote
neither the page nor the query string.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress

import aiohttp
from msgspec import Struct, field

from swarmlet.errors import SwarmletError
from swarmlet.model.encrypted_fields import TextSource, is_encrypted_text
from swarmlet.model.ids import HIDDEN_PATH, TaskId
from swarmlet.model.observed import Address, Endpoint
from swarmlet.model.quantities import format_size
from swarmlet.model.service.autoscale import PrometheusMetric
from swarmlet.node.usage.meter import MetricReading, TaskMetricKey

REQUEST_TIMEOUT_S = 2.0
USUAL_PATH = "/metrics"
PAGE_BYTES_MAX = 1 << 20
SERIES_MAX = 1_000
LINE_CHARS_MAX = 4_096
CUMULATIVE_SUFFIXES = ("_count", "_sum", "_bucket")
VALUE_MAX = 1e30
"""Far above any 64-bit counter, and low enough that no sum or rate overflows."""
CONCURRENCY_MAX = 16
"""Concurrent requests per stack."""
SCRAPE_DEADLINE_S = 4.0
"""The time limit for scraping all tasks. It is shorter than the interval between samples."""
PROBLEM_CHARS_MAX = 100
"""Problem messages are gossiped with the metrics, so they are kept short."""
HEADERS = {"Accept": "text/plain;version=0.0.4", "Accept-Encoding": "identity", "User-Agent": "swarmlet"}


class MetricUnreadable(SwarmletError):
    """A task's metric could not be fetched or parsed."""


class ScrapeResult(Struct):
    """The readings and per-task errors of one scrape."""

    readings: dict[TaskMetricKey, MetricReading] = field(default_factory=dict)
    problems: dict[TaskId, str] = field(default_factory=dict)


class ScrapeTarget(Struct, frozen=True):
    """A task to scrape, with its endpoints and wanted metrics."""

    task: TaskId
    endpoints: Sequence[Endpoint]
    metrics: Sequence[PrometheusMetric]
    stack: str
    decryptor: TextSource
    """Decrypts the metrics' URL paths, which are stored encrypted because their query strings may hold tokens."""


async def scrape(targets: Sequence[ScrapeTarget]) -> ScrapeResult:
    """Fetch the wanted metrics from all targets concurrently."""
    result = ScrapeResult()
    if targets:
        # Concurrency is limited per stack and not for the session, so that a stack's slow tasks delay no other stack.
        slots = {target.stack: asyncio.Semaphore(CONCURRENCY_MAX) for target in targets}
        async with aiohttp.ClientSession(
            headers=HEADERS,
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S),
            cookie_jar=aiohttp.DummyCookieJar(),
            connector=aiohttp.TCPConnector(force_close=True, limit=0),
            auto_decompress=False,  # `HEADERS` asks for an uncompressed page
        ) as session:
            await asyncio.gather(
                *(_scrape_isolated(target, session, slots[target.stack], result) for target in targets)
            )
    return result


async def _scrape_isolated(
    target: ScrapeTarget, session: aiohttp.ClientSession, slots: asyncio.Semaphore, result: ScrapeResult
) -> None:
    """Scrape one task, and record any failure as that task's problem so that other tasks are unaffected."""
    try:
        async with asyncio.timeout(SCRAPE_DEADLINE_S):
            await _scrape_target(target, session, slots, result)
    except TimeoutError:
        result.problems.setdefault(target.task, f"its stack's metrics took more than {SCRAPE_DEADLINE_S:g} s")
    except Exception as error:  # noqa: BLE001 - the libraries do not document what hostile input can raise
        result.problems.setdefault(target.task, f"its metrics can't be read ({type(error).__name__})")


async def _scrape_target(
    target: ScrapeTarget, session: aiohttp.ClientSession, slots: asyncio.Semaphore, result: ScrapeResult
) -> None:
    """Fetch each of a task's metrics pages once, and add the readings and the first problem to `result`."""
    metrics_by_page: dict[tuple[int, str], list[PrometheusMetric]] = {}
    for metric in target.metrics:
        metrics_by_page.setdefault((metric.port, metric.path), []).append(metric)

    for (port, path), metrics in metrics_by_page.items():
        try:
            plain_path = await _decrypt_path(target, path)
            async with slots:
                page = await _fetch_page(session, target.endpoints, port, plain_path)
            # Parse in a thread, since a large page is slow.
            readings, problem = await asyncio.to_thread(_read_metrics, page, metrics)
        except MetricUnreadable as error:
            readings = {}
            problem = str(error)
        result.readings |= {(target.task, key): reading for key, reading in readings.items()}
        if problem:
            result.problems.setdefault(target.task, problem[:PROBLEM_CHARS_MAX])


async def _decrypt_path(target: ScrapeTarget, path: str) -> str:
    """Return a metric's URL path in plaintext. An encrypted path is decrypted only for the stack that it belongs to."""
    if not is_encrypted_text(path):
        return path
    if is_encrypted_text(path, target.stack):
        # `fetch` gets the plaintext from a voter if needed, after which `find` returns it. A failure is reported below.
        with suppress(SwarmletError):
            await target.decryptor.fetch([path])
        if plaintext := target.decryptor.find(path):
            return plaintext
    raise MetricUnreadable("no voter has decrypted the metric's path")


async def _fetch_page(session: aiohttp.ClientSession, endpoints: Sequence[Endpoint], port: int, path: str) -> str:
    """Return the text of a task's metrics page. Raises `MetricUnreadable`."""
    endpoint = next((candidate for candidate in endpoints if candidate.target_port == port), None)
    if endpoint is None:
        raise MetricUnreadable(f"port {port} has no address yet")
    shown_path = USUAL_PATH if path.partition("?")[0] == USUAL_PATH else HIDDEN_PATH  # it may come from a variable
    try:
        url = f"http://{Address(endpoint.host, endpoint.port)}{path}"
        async with session.get(url, allow_redirects=False) as response:
            if response.status != 200:
                raise MetricUnreadable(f"GET {shown_path} on port {port} returned {response.status}")
            return (await _read_limited_body(response, shown_path)).decode(errors="replace")
    except TimeoutError:
        raise MetricUnreadable(f"no response on port {port} within {REQUEST_TIMEOUT_S:g} s") from None
    except aiohttp.ClientConnectorError as error:
        raise MetricUnreadable(f"port {port}: {error}") from None
    except (aiohttp.ClientError, OSError, ValueError) as error:
        # Only the error's type is shown, because its text would quote the URL and the response.
        raise MetricUnreadable(f"port {port}: no valid HTTP response ({type(error).__name__})") from None


async def _read_limited_body(response: aiohttp.ClientResponse, path: str) -> bytes:
    content = bytearray()
    async for chunk in response.content.iter_any():
        content += chunk
        if len(content) > PAGE_BYTES_MAX:
            raise MetricUnreadable(f"GET {path} returned more than {format_size(PAGE_BYTES_MAX)}")
    return bytes(content)


def _read_metrics(page: str, metrics: Sequence[PrometheusMetric]) -> tuple[Mapping[str, MetricReading], str]:
    """Parse metrics from a page, and return the readings by metric key and the first problem, or ""."""
    readings: dict[str, MetricReading] = {}
    problem = ""
    for metric in metrics:
        try:
            readings[metric.key] = read_metric(page, metric)
        except MetricUnreadable as error:
            problem = problem or str(error)
    return readings, problem


def read_metric(page: str, metric: PrometheusMetric) -> MetricReading:
    """Extract the series that have the metric's labels from a page in Prometheus' text format. NaN is left out.

    Raises:
        MetricUnreadable: If the metric is absent, malformed, infinite or over a limit.
    """
    from prometheus_client.parser import text_string_to_metric_families  # only nodes that scrape need it

    name = metric.name
    try:
        families = [
            parsed for parsed in text_string_to_metric_families(_select_metric_lines(name, page)) if parsed.samples
        ]
        series = {}
        for family in families:
            for sample in family.samples:
                has_wanted_labels = metric.labels.items() <= sample.labels.items()
                if has_wanted_labels and not math.isnan(sample.value):
                    series[tuple(sorted(sample.labels.items()))] = float(sample.value)
    except (ValueError, IndexError, KeyError, OverflowError):
        raise MetricUnreadable(f"{name} can't be read: a line is not in Prometheus' text format") from None
    if not series:
        is_name_on_page = bool(families)
        raise MetricUnreadable(f"there is no {name}{' with these labels' if is_name_on_page else ''}")
    if any(abs(value) > VALUE_MAX for value in series.values()):
        raise MetricUnreadable(f"{name} is infinite or above {VALUE_MAX:g}")
    # Decide from the metric's declared type and its name whether it is cumulative.
    declared_type = families[0].type
    if declared_type in ("histogram", "summary"):
        is_counter = name.endswith(CUMULATIVE_SUFFIXES)
    elif declared_type == "unknown":
        is_counter = name.endswith("_total")
    else:
        is_counter = declared_type == "counter"
    return MetricReading(is_counter, series)


def _select_metric_lines(name: str, page: str) -> str:
    """Return the metric's sample and TYPE lines, so that other metrics cost no time and cause no errors."""
    family = name.rpartition("_")[0] if name.endswith(CUMULATIVE_SUFFIXES) else name
    line_prefixes = (f"{name}{{", f"{name} ", f"{name}\t", f"# TYPE {name} ", f"# TYPE {family} ")
    lines = [line for line in page.split("\n") if line.startswith(line_prefixes)]
    has_type_line = any(line.startswith("#") for line in lines)
    series_count = len(lines) - 1 if has_type_line else len(lines)
    if series_count > SERIES_MAX:
        raise MetricUnreadable(f"{name} has more than {SERIES_MAX} series")
    if any(len(line) > LINE_CHARS_MAX for line in lines):
        raise MetricUnreadable(f"{name} has a line of more than {LINE_CHARS_MAX} characters")
    return "\n".join(lines)
