"""Envoy-specific tests: which requests it handles itself, HTTP/3, and its lifecycle next to the data plane."""

import asyncio
import datetime
import os
import signal
import ssl
import time
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from aioquic.asyncio import QuicConnectionProtocol, connect
from aioquic.h3.connection import H3Connection
from aioquic.quic.configuration import QuicConfiguration
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from structlog.testing import capture_logs

from lab.ports import a_free_port
from swarmlet.network.certificates.internal_ca import IngressCa, create_alpn_challenge_certificate
from swarmlet.network.dataplane.launch import build_command_line, build_environment
from swarmlet.network.ingress.matching import RuleIndex
from swarmlet.network.ingress.targets import normalize_path, parse_host, parse_request_target
from swarmlet.network.protocol.messages import ControlKind, write_message
from swarmlet.network.protocol.table import Route, backend_route_key
from tests.network.dataplane_host import DataPlaneHost, wait_for_message
from tests.network.ingress.http2_client import a_header_block
from tests.network.ingress.ingress_builders import (
    AUTHORITY,
    HOST,
    KEY,
    OK,
    OWN_CERTIFICATE,
    RunningIngress,
    a_request,
    a_rule,
    a_service,
    an_ingress,
    is_listening,
    trusting_ssl_context,
)
from tests.network.ingress.test_process import ask, tell
from tests.network.network_builders import BOB, DEADLINE_S, WEB, an_endpoint, until
from tests.network.relay_nodes import two_nodes

pytestmark = [
    pytest.mark.full,
    pytest.mark.usefixtures("engine"),
    pytest.mark.parametrize("engine", ["envoy"], indirect=True),
]
HEAD_ENDS = b"\r\n\r\n"


async def shown(served: RunningIngress, host: str, protocol: str = "http/1.1") -> x509.Certificate:
    context = trusting_ssl_context(protocol)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection("127.0.0.1", served.https_port, ssl=context, server_hostname=host)
    found = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return x509.load_der_x509_certificate(found)


async def test_plain_request_bypasses_the_data_plane_but_appears_in_its_metrics() -> None:
    rule = a_rule(request_headers=(("X-Home", "%ENVIRONMENT(HOME)%"),))
    async with a_service() as web, an_ingress(rule, to=[web.address]) as served:
        served.ingress.canaries.poll({"0": 0.0})
        lies = "X-Forwarded-For: 6.6.6.6", "X_Real_IP: 6.6.6.6", "X-Request-Id: 6.6.6.6", "Forwarded: for=6.6.6.6"
        lies += ("X.Forwarded.For: 6.6.6.6",)
        await served.ask(a_request("/a.css?v=1", "GET", HOST, *lies, "X-Forwarded-Proto: https"), b"ok")

        assert served.proxy.counters.accepted == 0
        assert b"6.6.6.6" not in web.asked[0] and b"\r\nX-Forwarded-For: 127.0.0.1\r\n" in web.asked[0]
        assert b"\r\nX-Forwarded-Proto: http\r\n" in web.asked[0]
        assert b": %ENVIRONMENT(HOME)%\r\n" in web.asked[0]
        await until(lambda: [each.by_status for each in served.ingress.collect_metrics()] == [(0, 1, 0, 0, 0)])
        assert served.ingress.canaries.poll({}) == {"0": (1, 0, 0)}


async def test_client_cannot_spoof_its_address_to_the_embedded_engine() -> None:
    async with a_service() as web, an_ingress(a_rule(allow_from=("192.0.2.0/24",)), to=[web.address]) as served:
        lies = "X-Swarmlet-Client: 192.0.2.1 http 80", "X-Forwarded-For: 192.0.2.1"
        for more in ((), ("Connection: x-swarmlet-client",)):
            assert b" 403 " in await served.ask(a_request("/", "GET", HOST, *lies, *more), b"\r\n")


async def test_envoy_matches_the_same_rule_as_the_embedded_engine() -> None:
    rng, paths = Random(1), ("/", "/a", "/a/b", "/ab", "/a.b", "/%62", "/a/")
    hosts = "a.org", "x.a.org", "y.x.a.org", "A.org", "a.org.", "a.org:80", "z.a.org", "b.org", "x_y.a.org"
    places = [(host, path, exact) for host in ("*", "*.a.org", *hosts[:2]) for path in paths for exact in (False, True)]
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        for _ in range(5):
            chosen = enumerate(rng.sample([each for each in places if each[1:] != ("/a/", False)], 14))
            served.learn(*(a_rule(p, h, is_exact=e, response_headers=(("Rule", f"<{n}>"),)) for n, (h, p, e) in chosen))
            index = RuleIndex(served.ingress.active_rules())
            for _ in range(150):
                host, path = rng.choice(hosts), rng.choice((*paths, "/b", "/aXb")) + rng.choice(("", "", "/b", ";x"))
                answer = await served.ask(a_request(path + rng.choice(("", "?/b")), "GET", host), HEAD_ENDS)

                found = index.find(parse_host(host.encode()), normalize_path(path.encode()))
                expected = found.rule.response_headers[0][1] if found else " 404 "
                _, forwarded_path, _ = parse_request_target(b"GET", path.encode(), b"")
                literal = index.find(parse_host(host.encode()), forwarded_path)
                if found and found.rule.is_exact and literal is None:
                    expected = " 400 "  # only one reading of the path is exposed
                assert expected in answer.decode(), (host, path)
        assert sum(b'for="127.0.0.1:' in each for each in web.asked) > 50, "Envoy took these itself"


async def test_post_is_retried_when_a_remote_task_is_gone() -> None:
    async with two_nodes() as nodes, a_service() as web, an_ingress(proxy=nodes.proxy) as served:
        nodes.serving["t2", 80] = web.address
        served.ingress.update_routes(
            {backend_route_key(WEB, 80): Route(WEB, tuple(an_endpoint(t, node=BOB) for t in ("t1", "t2")))}
        )
        for _ in range(12):
            assert b" 200 " in await served.ask(a_request("/", "POST", HOST, "Content-Length: 0"), HEAD_ENDS)


async def test_envoy_serves_http_3() -> None:
    answered: asyncio.Queue[bytes] = asyncio.Queue()

    class Client(QuicConnectionProtocol):
        def __init__(self, *given: object, **named: object) -> None:
            super().__init__(*given, **named)
            self.http = H3Connection(self._quic)

        def quic_event_received(self, event: object) -> None:
            for each in self.http.handle_event(event):
                if data := getattr(each, "data", b""):
                    answered.put_nowait(data)

    quic = QuicConfiguration(alpn_protocols=["h3"], server_name=HOST, cadata=AUTHORITY.encode())
    async with (
        a_service() as web,
        an_ingress(to=[web.address], certificates=OWN_CERTIFICATE) as served,
        asyncio.timeout(DEADLINE_S),
        connect("127.0.0.1", served.https_port, configuration=quic, create_protocol=Client) as client,
    ):
        client.http.send_headers(
            0, [(name.encode(), value.encode()) for name, value in a_header_block(scheme="https")], True
        )
        client.transmit()

        assert await answered.get() == b"ok"


async def test_ca_gets_the_challenge_certificate_and_other_clients_the_wildcard() -> None:
    wildcard, proof = (
        IngressCa(AUTHORITY, KEY).issue_certificate(["*.example.org"], time.time()),
        create_alpn_challenge_certificate(HOST, "x"),
    )
    async with an_ingress(certificates={"*.example.org": (wildcard, False)}) as served:
        served.ingress.certificates.set_challenges({}, {HOST: proof})
        await served.settled()

        assert await shown(served, HOST, "acme-tls/1") == x509.load_pem_x509_certificate(proof)
        assert await shown(served, HOST) == x509.load_pem_x509_certificate(wildcard)


async def test_certificate_unsupported_by_envoy_is_served_by_the_embedded_engine() -> None:
    def certified(host: str, key: ec.EllipticCurvePrivateKey) -> bytes:
        name, now = x509.Name.from_rfc4514_string(f"CN={host}"), datetime.datetime.now(datetime.UTC)
        made = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now).sign(keys["rsa"], SHA256())
        return made.public_bytes(Encoding.PEM) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    keys = {"rsa": rsa.generate_private_key(65537, 2048), "odd": ed25519.Ed25519PrivateKey.generate()}
    keys |= {curve.name: ec.generate_private_key(curve()) for curve in (ec.SECP384R1, ec.SECP521R1)}
    async with an_ingress(certificates=OWN_CERTIFICATE) as served:
        served.ingress.certificates.apply_update({host: (certified(host, key), True) for host, key in keys.items()})
        await served.ingress.front.settled.wait()

        assert not served.ingress.front.problem
        for host in ("rsa", "secp384r1", "odd"):
            assert (await shown(served, host)).public_key() == keys[host].public_key()


async def test_routes_rejected_by_envoy_do_not_leave_the_old_ones_active() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        served.learn(a_rule(allow_from=("192.0.2.0/24",)), a_rule("/x", response_headers=((":status", "1"),)))

        assert b" 403 " in await served.ask(a_request(), b"\r\n")


async def test_busy_port_is_reported_until_it_is_free() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        served.learn()
        await until(lambda: not is_listening(served.port))
        async with await asyncio.start_server(lambda *_: None, "127.0.0.1", served.port):
            served.learn(a_rule())
            await until(lambda: "already in use" in served.ingress.front.problem)

        await until(lambda: not served.ingress.front.problem)
        await served.ask(a_request(), b"ok")


async def test_crashed_envoy_is_restarted_and_its_key_files_are_removed() -> None:
    with capture_logs() as told:
        async with a_service() as web, an_ingress(to=[web.address]) as served:
            (pid,) = (each["pid"] for each in told if each["event"] == "envoy_started")
            directory = await asyncio.to_thread(Path(f"/proc/{pid}/cwd").readlink)
            os.kill(pid, signal.SIGKILL)

            await until(served.ingress.front.port_problems)
            await until(lambda: not served.ingress.front.problem)
            await served.ask(a_request(), b"ok")
            assert not directory.exists()


async def test_handover_is_aborted_if_the_envoy_of_the_successor_fails_to_start(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port())
    host.start()
    async with a_service() as web, host.agent() as (agent, said):
        tell(agent, an_endpoint("a", web.address))
        setup, broken = host.setup._replace(has_envoy=True), build_environment() | {"PATH": "/nowhere"}
        write_message(agent, ControlKind.START_SUCCESSOR, (*setup,), build_command_line(host.directory), broken)

        await wait_for_message(said, ControlKind.LOG, "data_plane_successor_failed")
        assert (await ask(setup.http_port)).endswith(b"ok")


async def test_engine_can_be_switched_to_envoy_and_back(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port())
    host.start()
    async with a_service() as web, asyncio.timeout(6 * DEADLINE_S):
        for has_envoy in (True, False):
            setup = host.setup._replace(has_envoy=has_envoy)
            async with host.agent() as (agent, said):
                tell(agent, an_endpoint("a", web.address))
                write_message(
                    agent,
                    ControlKind.START_SUCCESSOR,
                    (*setup,),
                    build_command_line(host.directory),
                    build_environment(),
                )
                await wait_for_message(said, ControlKind.LOG, "data_plane_draining")

            while not web.asked or (b"Envoy" in web.asked[-1]) != has_envoy:
                with suppress(ConnectionError):
                    await ask(setup.http_port)
        async with host.agent() as (_, said):
            os.kill((await wait_for_message(said, ControlKind.SETUP))[1], signal.SIGKILL)


async def test_envoy_drains_during_handover_and_exits_with_its_data_plane(host: DataPlaneHost) -> None:
    port = a_free_port()
    host.setup = host.setup._replace(http_port=port, has_envoy=True)
    first = host.start()
    async with a_service(b"") as web, asyncio.timeout(6 * DEADLINE_S):
        async with host.agent() as (agent, said):
            tell(agent, an_endpoint("a", web.address))
            await until(lambda: is_listening(port))
            under_way = asyncio.create_task(ask(port))
            await until(lambda: web.asked)
            write_message(
                agent,
                ControlKind.START_SUCCESSOR,
                (*host.setup,),
                build_command_line(host.directory),
                build_environment(),
            )
            await wait_for_message(said, ControlKind.LOG, "data_plane_draining")
        async with host.agent() as (_, said):
            _, successor = await wait_for_message(said, ControlKind.SETUP)
            await wait_for_message(said, ControlKind.HEARTBEAT)

            web.answer = OK
            web.connections[0].write(OK)
            assert (await under_way).endswith(b"ok")
            await until(lambda: first.poll() is not None)
            assert (await ask(port)).endswith(b"ok")

        os.kill(successor, signal.SIGKILL)
        await until(lambda: not is_listening(port))
