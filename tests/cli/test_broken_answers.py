"""Truncated responses, responses from other servers, and invalid addresses and tokens each give one clear error."""

import socket
from collections.abc import Callable
from http.client import HTTPConnection

import pytest

from swarmlet.api.schema import JSON_LINES
from swarmlet.api.schema.services import LogLineView
from swarmlet.client import ApiClient, ApiError, ConnectionLostError, NoAgentError, NotAnAgentError, is_transient_error
from swarmlet.client.calls import TIMEOUT_S
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.logs.endpoints import LogStreamQuery
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.nodes.event_cursor import EventCursor
from swarmlet.features.nodes.schema.cluster import EventView
from swarmlet.features.stacks.commands.log_streams.printing import LogPrinter
from swarmlet.features.stacks.commands.log_streams.reading import print_logs
from swarmlet.features.stacks.endpoints import STREAM_LOGS, LogsQuery
from tests.cli.cli_builders import RawPeer, an_endpoint, an_http_response
from tests.features.stacks.log_chunks import a_chunk

RawPeers = Callable[..., RawPeer]

CHUNK = a_chunk("hello").model_dump_json().encode() + b"\n"
LINE = LogLineView(task="t1", node="node1", at=1.0, stream="stdout", text="hello").model_dump_json().encode() + b"\n"
LOG_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
EVENTS_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
END = b"0\r\n\r\n"
WEB_PAGE = an_http_response(200, "<h1>It works!</h1>", "text/html")


def chunk(content: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(content), content)


def log_of(peer: RawPeer) -> list[str]:
    logs = an_endpoint("GET /v1/tasks/t1/logs", reply=bytes, produces=(JSON_LINES,))
    return [line.decode() for line in ApiClient(peer.address).stream(logs)]


@pytest.mark.parametrize(
    "body", [chunk(LINE), chunk(LINE) + b"40\r\n{", chunk(LINE) + b"HTTP/1.1 502 Bad Gateway\r\n\r\n", b""]
)
def test_truncated_stream_is_an_error(raw_peer: RawPeers, body: bytes) -> None:
    with pytest.raises(ConnectionLostError, match="was interrupted"):
        log_of(raw_peer(LOG_HEAD + body))


def test_lines_are_reassembled_from_arbitrary_chunks(raw_peer: RawPeers) -> None:
    text = "ä\nb\r\n\nlast".encode()
    body = b"".join(chunk(text[at : at + 1]) for at in range(len(text)))

    assert log_of(raw_peer(LOG_HEAD + body + END)) == ["ä", "b\r", "last"]


@pytest.mark.parametrize(
    "rest",
    [b"40\r\n{", chunk(b"{}\n") + END, chunk(CHUNK.replace(b'["hello"]', b"[]")) + END],
    ids=["truncated", "no chunk", "short column"],
)
def test_printing_logs_fails_if_the_stream_is_broken(
    raw_peer: RawPeers, rest: bytes, capsys: pytest.CaptureFixture[str]
) -> None:
    client = ApiClient((raw_peer(LOG_HEAD + chunk(CHUNK) + rest).address,), None)

    with pytest.raises(SwarmletError, match=r"was interrupted|not a compatible agent"):
        print_logs(client, "shop", LogStreamQuery(), LogPrinter(None), has_ended=lambda: True)

    assert capsys.readouterr().out == "hello\n"


@pytest.mark.parametrize(("ending", "resumed_at"), [("\n", 7), ("", 5)], ids=["after", "within"])
def test_events_resume_after_a_truncated_stream(raw_peer: RawPeers, ending: str, resumed_at: int) -> None:
    event = EventView(revision=7, kind="put", key="k", message="m", at=1.0)
    sent = f"id: 5\n: follow\n\nid: 7\nevent: put\ndata: {event.model_dump_json()}\n{ending}"
    agent = raw_peer(EVENTS_HEAD + chunk(sent.encode()) + b"40\r\n")
    client = ApiClient((agent.address,), None)
    resumptions: list[str] = []
    cursor = EventCursor(on_resume=lambda: resumptions.append("resumed"))

    for _ in range(2):
        events = cursor.follow(client)
        assert next(events) == event
        with pytest.raises(SwarmletError) as raised:
            next(events)
        assert is_transient_error(raised.value)

    assert agent.asked == ["GET /v1/events", f"GET /v1/events?from={resumed_at}"]
    assert resumptions == ["resumed"]


@pytest.mark.parametrize("answer", [WEB_PAGE, EVENTS_HEAD + chunk(b"id: latest\n\n") + END])
def test_events_from_a_foreign_server_are_an_error(raw_peer: RawPeers, answer: bytes) -> None:
    with pytest.raises(NotAnAgentError, match="SWARMLET_ADDR"):
        list(EventCursor().follow(ApiClient((raw_peer(answer).address,), None)))


def test_endless_stream_has_a_connect_timeout_and_tcp_keepalive(
    monkeypatch: pytest.MonkeyPatch, raw_peer: RawPeers
) -> None:
    seen: list[tuple[float | None, float | None, bool]] = []

    def answered(connection: HTTPConnection) -> None:
        is_kept_alive = connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        seen.append((connection.timeout, connection.sock.gettimeout(), is_kept_alive))
        raise ConnectionResetError

    monkeypatch.setattr(HTTPConnection, "getresponse", answered)
    with pytest.raises(NoAgentError):
        next(
            ApiClient((raw_peer(b"").address,), None).stream(
                STREAM_LOGS, "t1", query=LogsQuery(follow=True), may_idle=True
            )
        )

    assert seen == [(TIMEOUT_S, None, True)]


def test_truncated_response_is_an_error(raw_peer: RawPeers) -> None:
    agent = raw_peer(an_http_response(200, '{"revision": 3}')[:-4])

    with pytest.raises(
        ConnectionLostError, match=f"the response from {agent.address} was interrupted .4 bytes are missing.: try again"
    ):
        ApiClient((agent.address,), None).call(an_endpoint())


def test_connection_reset_error_names_the_address(raw_peer: RawPeers) -> None:
    agent = raw_peer(b"", reset=True)

    with pytest.raises(NoAgentError, match=f"{agent.address}: .*reset by peer"):
        ApiClient((agent.address,), None).call(an_endpoint())


@pytest.mark.parametrize(
    "answer",
    [
        WEB_PAGE,
        an_http_response(200, '{"fine": true}'),
        b"HTTP/1.1 200 OK\r\nSwarmlet-Revision: latest\r\nContent-Length: 0\r\n\r\n",
    ],
)
def test_foreign_server_error_names_the_address(raw_peer: RawPeers, answer: bytes) -> None:
    agent = raw_peer(answer)

    with pytest.raises(
        NotAnAgentError, match=f"the server at {agent.address} is not a compatible agent .*: set SWARMLET_ADDR"
    ):
        ApiClient((agent.address,), None).call(GET_STATUS)


def test_a_web_page_instead_of_a_problem_document_is_shortened_to_a_line(raw_peer: RawPeers) -> None:
    agent = raw_peer(an_http_response(404, "<h1>Not\nFound</h1>" + 1_000 * "x", "text/html"))

    with pytest.raises(
        ApiError, match=f"<h1>Not Found</h1>x+ .status 404 from {agent.address}, .* set SWARMLET_ADDR"
    ) as raised:
        ApiClient((agent.address,), None).call(an_endpoint())

    assert len(str(raised.value)) < 350


@pytest.mark.parametrize(
    "address",
    [
        "localhost:http", "localhost:99999", "localhost:0", "localhost:\u00b2", "ftp://localhost", "http://localhost/v1",
        "a b:8420", "a..b:8420", "::1", "user@host", f"{'x' * 64}:8420", "host\udcff:8420", "a\x01b", "unix://", "unix:///a\0b",
    ],
)  # fmt: skip
def test_invalid_address_is_rejected_before_connecting(address: str) -> None:
    with pytest.raises(NoAgentError, match="expected HOST:PORT"):
        ApiClient(("localhost:8420", address), None)


@pytest.mark.parametrize(
    "address",
    ["localhost", "localhost:1", "http://localhost:1/", "[::1]:8420", "[fe80::1%eth0]", "b\u00fccher.example"],
)
def test_addresses_are_written_in_several_ways(address: str) -> None:
    ApiClient((address, "unix:///run/api.sock", "unix:api.sock"), None)


@pytest.mark.parametrize("token", ["two words", "line\n", "t\u00f6ken", "\udcff"])
def test_invalid_token_is_rejected_before_connecting(token: str) -> None:
    with pytest.raises(ActionFailed, match="SWARMLET_TOKEN") as raised:
        ApiClient(("localhost:8420",), token)

    assert token not in str(raised.value)
