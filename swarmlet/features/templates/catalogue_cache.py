"""The catalogues that users have asked this node for."""

import asyncio
import time

from pydantic import ValidationError

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.git.core.remotes import GitFailed, Remote
from swarmlet.features.git.repository import run_with_git
from swarmlet.features.templates import fetching
from swarmlet.features.templates.core.catalogue import (
    CATALOGUE_BYTES_MAX,
    DEFAULT_SOURCES,
    Catalogue,
    Template,
    TemplateRefused,
)
from swarmlet.features.volumes.interfaces import Sandbox
from swarmlet.model.warnings import WarningKind, WarningText

CATALOGUES_MAX = 4
RETRY_S = 10.0
"""How long a failure is remembered, so that repeated requests do not keep the sandbox busy."""
SANDBOX_TIMEOUT_S = fetching.FETCH_TIMEOUT_S + 30


class CatalogueCache:
    """Fetches catalogues in the sandbox for Git, one at a time, and keeps the latest few in memory."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._lock = asyncio.Lock()
        self._cache: dict[str, tuple[float, Catalogue | str]] = {}
        """By URL: the time of expiry, and the catalogue or the cause of the failure."""

    async def list_templates(self, source: str) -> tuple[list[Template], list[WarningText]]:
        """Return the templates of a source or of the default ones, and why any default one is missing.

        Raises `TemplateRefused` if there are none.
        """
        templates = []
        warnings = []
        for url in [source] if source else DEFAULT_SOURCES:
            try:
                templates += (await self._load(url)).templates
            except GitFailed as error:
                warnings.append(
                    WarningKind.CATALOGUE_UNAVAILABLE_TO_AGENT.describe(f"{url} cannot be fetched: {error}")
                )
        if not templates:
            raise TemplateRefused("; ".join(warnings))
        return templates, warnings

    async def _load(self, url: str) -> Catalogue:
        if not url.startswith(("https://", "http://")) or "@" in url:
            raise GitFailed("write the https:// URL of a public repository")
        Remote.parse(url)
        result = self._find_cached(url)
        if result is None:
            async with self._lock:
                result = self._find_cached(url) or await self._fetch_into_cache(url)
        if isinstance(result, str):
            raise GitFailed(result)
        return result

    def _find_cached(self, url: str) -> Catalogue | str | None:
        expires_at, result = self._cache.get(url, (0.0, None))
        return result if time.monotonic() < expires_at else None

    async def _fetch_into_cache(self, url: str) -> Catalogue | str:
        result = await self._fetch(url)
        self._cache[url] = (time.monotonic() + (RETRY_S if isinstance(result, str) else fetching.CACHE_S), result)
        if len(self._cache) > CATALOGUES_MAX:
            other_urls = self._cache.keys() - {url}
            del self._cache[min(other_urls, key=lambda other_url: self._cache[other_url][0])]
        return result

    async def _fetch(self, url: str) -> Catalogue | str:
        """Return a catalogue, or why it cannot be fetched."""
        sandbox = self._agent.get(Sandbox)
        outbound = self._agent.outbound
        try:
            output = await run_with_git(
                sandbox, outbound, url, fetching.__name__, SANDBOX_TIMEOUT_S, CATALOGUE_BYTES_MAX
            )
            return await asyncio.to_thread(Catalogue.model_validate_json, output)
        except GitFailed as error:
            return str(error)
        except ValidationError:  # only the end of a longer output is kept
            return f"it has more than {CATALOGUE_BYTES_MAX >> 20} MiB of templates"
