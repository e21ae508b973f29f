"""Serve the routes of modules that are imported only at their first request."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import structlog
from aiohttp import web
from msgspec import Struct
from typing_extensions import override
from yarl import URL

from swarmlet._util.loading import load_module
from swarmlet.api.routes import Routes
from swarmlet.api.schema import DRY_RUN_PREFIX, ROOT

ANY_SEGMENT = "*"

log = structlog.get_logger()


class RouteModule(Struct, frozen=True):
    """A module with a `Routes` named `routes`, which has no `setup`."""

    name: str
    prefixes: Sequence[str]
    """Each of its paths begins with one of these, after any `/v1/`. A `*` is any segment, as in `stacks/*/logs`."""

    def count_matching_segments(self, path: str) -> int:
        """Return the length of the longest prefix that a request's path has, or 0 if it has none."""
        segments = path.removeprefix(DRY_RUN_PREFIX).removeprefix(ROOT).removeprefix("/").split("/")
        longest = 0
        for prefix in self.prefixes:
            expected = prefix.split("/")
            pairs = zip(expected, segments, strict=False)
            if len(expected) <= len(segments) and all(name in (ANY_SEGMENT, segment) for name, segment in pairs):
                longest = max(longest, len(expected))
        return longest


class RouteLoader(web.AbstractResource):
    """The resource for every other path. It has a router of its own, because a running application's is frozen."""

    def __init__(self, declared: Sequence[Routes | RouteModule]) -> None:
        super().__init__()
        self._declared = declared
        self._pending = [module for module in declared if isinstance(module, RouteModule)]
        self._router = web.UrlDispatcher()

    async def load_all(self) -> tuple[Routes, ...]:
        """Return all routes of the API, in the order of their declaration."""
        groups = []
        for group in self._declared:
            groups.append(await self._load(group) if isinstance(group, RouteModule) else group)
        return tuple(groups)

    @override
    async def resolve(self, request: web.Request) -> tuple[web.UrlMappingMatchInfo | None, set[str]]:
        """Find a request's route. Modules are loaded until one has it, from the longest matching prefix on."""
        match = await self._router.resolve(request)
        if match.http_exception is None:
            return match, set()

        for modules in self._rank_pending(request.rel_url.path_safe):
            for module in modules:
                await self._load(module)
            match = await self._router.resolve(request)
            if match.http_exception is None:
                return match, set()
        error = match.http_exception
        return None, error.allowed_methods if isinstance(error, web.HTTPMethodNotAllowed) else set()

    def _rank_pending(self, path: str) -> list[list[RouteModule]]:
        """Group the unloaded modules that may have a path by the length of their prefix, the longest first."""
        modules_by_length = defaultdict[int, list[RouteModule]](list)
        for module in self._pending:
            if length := module.count_matching_segments(path):
                modules_by_length[length].append(module)
        return [modules_by_length[length] for length in sorted(modules_by_length, reverse=True)]

    async def _load(self, module: RouteModule) -> Routes:
        try:
            routes: Routes = (await load_module(module.name)).routes
        except Exception:
            # No middleware has begun, and aiohttp's own log is muted. The next request tries again.
            log.exception("routes_not_loaded", module=module.name)
            raise
        if module in self._pending:  # a concurrent request may have been first
            self._router.add_routes(routes.definitions())
            self._pending.remove(module)
        return routes

    # The rest of aiohttp's interface. The routes are neither listed nor named.

    @property
    @override
    def canonical(self) -> str:
        return "/"

    @override
    def url_for(self, **kwargs: str) -> URL:
        return URL(self.canonical)

    @override
    def add_prefix(self, prefix: str) -> None:
        raise NotImplementedError("the API is never part of another application")

    @override
    def get_info(self) -> Any:
        return {"prefix": self.canonical}

    @override
    def raw_match(self, path: str) -> bool:
        return False

    @override
    def __len__(self) -> int:
        return 0

    @override
    def __iter__(self) -> Iterator[web.AbstractRoute]:
        return iter(())


ROUTE_LOADER = web.AppKey("route loader", RouteLoader)
