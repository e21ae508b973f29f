from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache

import pytest

from lab.database_servers import DatabaseServer, start_server

POSTGRESQL = ["postgresql", pytest.param("postgresql11", marks=pytest.mark.full)]
MYSQL = [pytest.param(name, marks=pytest.mark.full) for name in ("mariadb", "mysql5.7", "mysql9")]
Provider = Callable[[str], DatabaseServer]


@pytest.fixture(scope="module")
def provide() -> Iterator[Provider]:
    with ExitStack() as servers:
        start_once = cache(lambda name: servers.enter_context(start_server(name)))

        def provide_empty(name: str) -> DatabaseServer:
            server = start_once(name)
            server.reset()
            return server

        yield provide_empty


@pytest.fixture(params=POSTGRESQL + MYSQL)
def server(request: pytest.FixtureRequest, provide: Provider) -> DatabaseServer:
    return provide(request.param)


@pytest.fixture(params=POSTGRESQL)
def postgresql(request: pytest.FixtureRequest, provide: Provider) -> DatabaseServer:
    return provide(request.param)


@pytest.fixture(params=MYSQL)
def mysql(request: pytest.FixtureRequest, provide: Provider) -> DatabaseServer:
    return provide(request.param)
