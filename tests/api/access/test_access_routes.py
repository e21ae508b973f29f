"""Every route names its right."""

from pathlib import Path

from api_builders import a_peer

from swarmlet.api.access.rights import requirement_of
from swarmlet.api.server import make_app


async def test_every_route_names_its_right(tmp_path: Path) -> None:
    async with a_peer(tmp_path) as peer:
        routes = make_app(peer, None, dict).router.routes()

    assert [each for each in routes if requirement_of(each.handler) is None] == []
