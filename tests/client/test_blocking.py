"""The blocking client against small real servers on loopback."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from lab.ports import a_free_port
from swarmlet.api.common_endpoints import LIST_STACKS, TasksQuery
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.client import ApiClient, ApiError, NoAgentError
from swarmlet.client.failover import local_agent_addresses
from swarmlet.errors import ActionFailed
from swarmlet.features.nodes.endpoints import SET_VOTERS
from swarmlet.features.nodes.schema.cluster import VotersRequest
from swarmlet.node.config.settings import default_data_dir
from tests.cli.cli_builders import RawPeer, an_endpoint

Answering = Callable[[int, str], str]


@pytest.fixture
def agent() -> Iterator[Callable[..., str]]:
    """A factory that starts a server with a fixed status and body, and returns its address."""
    servers: list[ThreadingHTTPServer] = []

    def start(status: int, body: str, seen: list[tuple[str, str, bytes]] | None = None) -> str:
        class Answer(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                length = int(self.headers.get("Content-Length", "0"))
                if seen is not None:
                    seen.append((self.path, self.headers.get("Authorization", ""), self.rfile.read(length)))
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.send_header("Swarmlet-Revision", "12")
                self.end_headers()
                self.wfile.write(body.encode())

            do_PUT = do_GET

            def log_message(self, *_: object) -> None:
                return

        server = ThreadingHTTPServer(("127.0.0.1", 0), Answer)
        servers.append(server)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        return f"127.0.0.1:{server.server_address[1]}"

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


@pytest.fixture
def nobody() -> Iterator[str]:
    """An address at which nothing listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


def test_unreachable_agent_is_skipped(agent: Callable[..., str], nobody: str) -> None:
    client = ApiClient((nobody, agent(200, '{"revision": 3}')), None)

    answer = client.call(an_endpoint())

    assert answer.revision == 3


def test_agent_without_a_leader_is_skipped(agent: Callable[..., str]) -> None:
    lost = agent(503, '{"title": "No leader", "status": 503, "detail": "none"}')

    answer = ApiClient((lost, agent(200, '{"revision": 3}')), None).call(an_endpoint())

    assert answer.revision == 3


def test_rejection_is_not_retried_and_keeps_the_servers_message(agent: Callable[..., str]) -> None:
    refusing = agent(404, '{"title": "Not found", "status": 404, "detail": "there is no stack \'x\'"}')

    with pytest.raises(ApiError, match="there is no stack 'x'"):
        ApiClient((refusing, agent(200, '{"revision": 3}')), None).call(an_endpoint())


def test_error_body_that_is_not_a_problem_document_is_shown_verbatim(agent: Callable[..., str]) -> None:
    with pytest.raises(ApiError, match="a proxy in between"):
        ApiClient((agent(502, "a proxy in between"),), None).call(an_endpoint())


def test_error_lists_every_address_tried_when_no_agent_responds(nobody: str, tmp_path: Path) -> None:
    with pytest.raises(NoAgentError) as raised:
        ApiClient((nobody, f"unix://{tmp_path}/none.sock"), None).call(an_endpoint())

    assert nobody in str(raised.value) and "none.sock" in str(raised.value) and "SWARMLET_ADDR" in str(raised.value)


def test_agent_that_accepts_a_request_but_is_slow_is_not_reported_as_absent() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = ApiClient((f"127.0.0.1:{silent.getsockname()[1]}",), None)
        with pytest.raises(NoAgentError, match=r"^no agent responded in time .* may still complete .* safe to repeat"):
            client.call(an_endpoint(timeout_s=0.05))


def test_invalid_address_error_shows_the_expected_format() -> None:
    with pytest.raises(NoAgentError, match="expected HOST:PORT"):
        ApiClient(("localhost:http",), None).call(an_endpoint())


def test_body_token_and_query_are_sent(agent: Callable[..., str]) -> None:
    seen: list[tuple[str, str, bytes]] = []
    client = ApiClient((agent(200, '{"revision": 3}', seen),), "secret")

    client.call(
        an_endpoint("PUT /v1/stacks/{stack}"),
        "x",
        body=DeployRequest(compose="services: {}"),
        query=TasksQuery(stack="b c"),
    )

    ((path, authorization, body),) = seen
    assert (path, authorization) == ("/v1/stacks/x?stack=b+c", "Bearer secret")
    assert b'"compose":"services: {}"' in body


def test_name_that_is_not_valid_utf8_is_not_sent(agent: Callable[..., str]) -> None:
    seen: list[tuple[str, str, bytes]] = []

    with pytest.raises(ActionFailed, match="must be UTF-8"):
        ApiClient((agent(200, '{"revision": 3}', seen),), None).call(
            SET_VOTERS, body=(VotersRequest(voters=["\udcff"]))
        )

    assert seen == []


def test_the_agent_on_this_host_is_found_by_its_socket(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Only that socket is used. An inaccessible socket path is skipped, as for users without permission."""
    system = tmp_path / "api.sock"
    monkeypatch.setattr("swarmlet.client.failover.SYSTEM_SOCKET", f"/{300 * 'x'}/api.sock")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert local_agent_addresses() == ("127.0.0.1:8420",)

    own = [default_data_dir(name, 1000).expanduser() / "api.sock" for name in ("node1", "node2")]
    for path in (own[0], system):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    assert local_agent_addresses() == (f"unix://{own[0]}",)

    own[1].parent.mkdir()
    own[1].touch()
    with pytest.raises(ActionFailed, match=f"SWARMLET_ADDR=unix://{own[0]}"):
        local_agent_addresses()

    monkeypatch.setattr("swarmlet.client.failover.SYSTEM_SOCKET", str(system))
    assert local_agent_addresses() == (f"unix://{system}",)


@pytest.mark.parametrize(("user_id", "missing"), [(0, "no such socket"), (1000, "not accessible to this user")])
def test_error_names_socket_and_port_when_the_socket_does_not_exist(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, user_id: int, missing: str
) -> None:
    port = a_free_port()
    monkeypatch.setattr("swarmlet.client.failover.SYSTEM_SOCKET", str(tmp_path / "api.sock"))
    monkeypatch.setattr("swarmlet.client.failover.API_PORT", port)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.delenv("SWARMLET_ADDR", raising=False)
    monkeypatch.setattr("os.geteuid", lambda: user_id)

    with pytest.raises(NoAgentError, match=rf"unix://{tmp_path}/api\.sock.*{missing}.*; 127\.0\.0\.1:{port}: "):
        ApiClient.from_environment().call(an_endpoint())


def test_first_error_of_a_new_user_is_short(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("swarmlet.client.failover.SYSTEM_SOCKET", "/no/swarmlet/api.sock")
    monkeypatch.setattr("swarmlet.client.failover.CONFIG_DIRECTORY", tmp_path / "none")
    monkeypatch.setattr("swarmlet.client.failover.API_PORT", a_free_port())
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.delenv("SWARMLET_ADDR", raising=False)

    with pytest.raises(NoAgentError, match="swarmlet machine init") as raised:
        ApiClient.from_environment().call(an_endpoint())

    assert len(str(raised.value)) < 240


def test_addresses_come_from_the_environment(monkeypatch: pytest.MonkeyPatch, agent: Callable[..., str]) -> None:
    address = agent(200, '{"revision": 3}')
    monkeypatch.setenv("SWARMLET_ADDR", f" http://{address}/ ,")

    assert ApiClient.from_environment().call(an_endpoint()).revision == 3


def test_node_that_did_not_respond_is_tried_last_from_then_on(agent: Answering) -> None:
    with closing(RawPeer(b"")) as silent:
        client = ApiClient([silent.address, agent(200, '{"revision": 1, "items": []}')])

        for _ in range(3):
            client.latest.call(LIST_STACKS)

        assert len(silent.asked) == 1
