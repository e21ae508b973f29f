"""The catalogues that users have asked this node for."""

import asyncio
import time

from pydantic import ValidationError

from swarmlet.agent.component import AgentComponent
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
from swarmlet.features.volumes.component import VolumesComponent

CATALOGUES_MAX = 4


class TemplatesComponent(AgentComponent):
    """Fetches catalogues in the sandbox for Git, one at a time, and keeps the latest few in memory."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._lock = asyncio.Lock()
        self._cache: dict[str, tuple[float, Catalogue]] = {}
        """The catalogues with their times of expiry, by URL, the oldest first."""

    async def list_templates(self, source: str) -> tuple[list[Template], list[str]]:
        """Return the templates of a source or of the default ones, and why any default one is missing.

        Raises `TemplateRefused` if there are none.
        """
        templates = []
        warnings = []
        for url in [source] if source else DEFAULT_SOURCES:
            try:
                templates += (await self._load(url)).templates
            except GitFailed as error:
                warnings.append(f"{url} cannot be fetched: {error}")
        if not templates:
            raise TemplateRefused("; ".join(warnings))
        return templates, warnings

    async def _load(self, url: str) -> Catalogue:
        if not url.startswith(("https://", "http://")) or "@" in url:
            raise GitFailed("write the https:// URL of a public repository")
        Remote.parse(url)
        if catalogue := self._find_cached(url):
            return catalogue
        async with self._lock:
            return self._find_cached(url) or await self._fetch(url)

    def _find_cached(self, url: str) -> Catalogue | None:
        expires_at, catalogue = self._cache.get(url, (0.0, None))
        return catalogue if time.monotonic() < expires_at else None

    async def _fetch(self, url: str) -> Catalogue:
        store = self._agent.get(VolumesComponent).store
        timeout_s = fetching.FETCH_TIMEOUT_S + 30
        output = await run_with_git(store, self._agent.outbound, url, fetching.__name__, timeout_s, CATALOGUE_BYTES_MAX)
        try:
            catalogue = await asyncio.to_thread(Catalogue.model_validate_json, output)
        except ValidationError:  # only the end of a longer output is kept
            raise GitFailed(f"it has more than {CATALOGUE_BYTES_MAX >> 20} MiB of templates") from None
        self._cache.pop(url, None)
        if len(self._cache) == CATALOGUES_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache[url] = (time.monotonic() + fetching.CACHE_S, catalogue)
        return catalogue
