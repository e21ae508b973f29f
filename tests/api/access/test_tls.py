"""TLS between the CLI and the API, client certificates, and what a compromised worker can obtain from a voter."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lab.certificates import LabCa
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from swarmlet.api.access import callers, tls
from swarmlet.api.access.authentication import AUTHENTICATOR
from swarmlet.api.access.forwarding import API_REQUEST, NETWORK, ForwardedRequest
from swarmlet.api.access.response_head import decode_head
from swarmlet.api.access.tls import outdated_credentials
from swarmlet.client import ApiClient, ApiError, NoAgentError
from swarmlet.client.tls import ClientTls, TlsFiles
from swarmlet.cluster.audit.records import AuditQuery
from swarmlet.cluster.identity.api_certificates import API_CERTIFICATE, CertificateRequest
from swarmlet.cluster.pki.authority import CROSS_SIGNED_MAX, ClusterCa
from swarmlet.cluster.pki.host_certificates import create_signing_request, generate_server_key, key_pem
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.roots import load_signing_ca
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.transport import PeerNetwork, RemoteError
from swarmlet.features.access.endpoints import LIST_CREDENTIALS, WHOAMI
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import Address, NodeId
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import ANY_PORT, NODE, TOKEN

KEY = NodeKey.generate()
A_NODE = NodeIdentity(node=NodeId("other"), name="localhost", role=NodeRole.VOTER, keys=KEY.public)
CSR = x509.load_der_x509_csr(create_signing_request(["any"], KEY.signing)).public_bytes(Encoding.PEM).decode()


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    async with a_guarded_api(tmp_path) as guarded:
        yield guarded


@pytest.fixture
async def worker(api: GuardedApi) -> AsyncIterator[PeerNetwork]:
    name = NodeId("stolen")
    credentials = LabCa(load_signing_ca(api.agent.consensus.replica.state, api.vault)).credentials(name)
    async with PeerNetwork(
        name, credentials, ANY_PORT, lambda _: api.app[NETWORK].address, a_connection_budget(), hooks=TRUSTING_HOOKS
    ) as network:
        yield network


async def whoami(api: GuardedApi, token: str | None, files: TlsFiles | None = None, host: str = "127.0.0.1") -> str:
    client = ApiClient(f"https://{host}:{api.address.port}", token, tls=files or TlsFiles())
    return (await asyncio.to_thread(client.call, WHOAMI)).name


def as_files(directory: Path, root: str, chain: str) -> TlsFiles:
    """Write the TLS files. `chain` must certify `KEY`."""
    files = TlsFiles(directory / "ca.pem", directory / "own.pem", directory / "own.key")
    for path, text in zip(files, (root, chain, key_pem(KEY.signing).decode()), strict=True):
        path.write_text(text)
    return files


async def test_tokens_and_client_certificates_work_by_tls_also_after_rotations(api: GuardedApi, tmp_path: Path) -> None:
    token = await api.issue("viewer")
    files = as_files(tmp_path, api.trust.roots[0], await api.issue("viewer", name="ada", csr=CSR))

    for _ in range(3):
        assert await whoami(api, token) == "token:viewer"
        assert await whoami(api, None, files) == "certificate:ada"
        await api.rotate()
    assert await whoami(api, await api.issue("admin")) == "token:admin"


async def test_token_is_marked_outdated_by_the_ca_rotation_that_invalidates_it(api: GuardedApi) -> None:
    token = await api.issue("viewer")

    async def outdated() -> list[str]:
        listed = await asyncio.to_thread(
            ApiClient(f"http://127.0.0.1:{api.address.port}", TOKEN).call, LIST_CREDENTIALS
        )
        return [credential.name for credential in listed if credential.is_outdated]

    for done in range(CROSS_SIGNED_MAX + 1):
        assert await whoami(api, token) == "token:viewer" and await outdated() == []
        foretold = outdated_credentials(api.agent.consensus.replica.state, after_rotation=True)
        assert foretold == ({"viewer"} if done == CROSS_SIGNED_MAX else set())
        await api.rotate()

    with pytest.raises(NoAgentError, match="was the credential issued by this cluster"):
        await whoami(api, token)
    assert await outdated() == ["viewer"]


async def test_a_certificate_is_renewed_after_a_third_of_its_life(
    api: GuardedApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = api.app[AUTHENTICATOR].tls.context

    first = await context()
    assert await context() is first
    monkeypatch.setattr(tls, "RENEW_AFTER_S", 0)
    assert await context() is not first


async def test_custom_certificate_is_served_and_kept_when_its_renewal_is_broken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "RELOAD_INTERVAL_S", 0)
    async with a_guarded_api(tmp_path, cert_file=tmp_path / "own.pem", key_file=tmp_path / "own.key") as api:
        with pytest.raises(NoAgentError, match="no TLS certificate"):
            await whoami(api, TOKEN)
        for authority in (ClusterCa.generate(), ClusterCa.generate()):
            chain = authority.sign_server(KEY.signing.public_key(), ["127.0.0.1"], time.time())
            trusting = TlsFiles(as_files(tmp_path, authority.certificate, chain).ca)
            assert await whoami(api, TOKEN, trusting) == "token-file"

        as_files(tmp_path, authority.certificate, "half written")
        assert await whoami(api, TOKEN, trusting) == "token-file"
        assert api.app[AUTHENTICATOR].tls.problems()


async def test_t4_10_a_revoked_certificate_is_refused(api: GuardedApi, tmp_path: Path) -> None:
    files = as_files(tmp_path, api.trust.roots[0], await api.issue("admin", csr=CSR))
    await api.ask(TOKEN, "DELETE /v1/access/credentials/admin")

    with pytest.raises(ApiError, match="unknown or revoked"):
        await whoami(api, None, files)


async def test_t4_15_only_an_issued_client_certificate_is_accepted(api: GuardedApi, tmp_path: Path) -> None:
    await api.issue("admin", csr=CSR)
    own, public, now = api.app[AUTHENTICATOR].tls.load_cluster_ca(), KEY.signing.public_key(), time.time()

    for chain in (own.sign_node(A_NODE, now), own.sign_client(public, "admin", now, 3600)):
        with pytest.raises(ApiError, match="unknown or revoked"):
            await whoami(api, None, as_files(tmp_path, own.certificate, chain))
    for chain in (
        own.sign_server(public, ["admin"], now),
        ClusterCa.generate().sign_client(public, "admin", now, 3600),
    ):
        with pytest.raises(NoAgentError):
            await whoami(api, None, as_files(tmp_path, own.certificate, chain))
    expected = {"name": "a", "role": "viewer", "csr": CSR[:100]}
    assert (await api.ask(TOKEN, "POST /v1/access/certificates", json=expected))[0] == 422


async def test_t4_22_failed_handshakes_are_audited_and_limited(tmp_path: Path) -> None:
    async with a_guarded_api(tmp_path, requests_per_s=1e-4) as api:
        await api.rotate()
        forged = ClusterCa.generate().sign_client(KEY.signing.public_key(), "admin", time.time(), 3600)
        files = as_files(tmp_path, api.trust.roots[0], forged)
        for _ in range(3):
            assert await whoami(api, TOKEN, TlsFiles(files.ca)) == "token-file", "these do not count"

        for _ in range(2):
            with pytest.raises(NoAgentError):
                await whoami(api, None, files)

        first, *_, last = (await api.agent.audit.find(AuditQuery())).records
        assert (first.action, first.source, first.outcome) == ("TLS", "127.0.0.1", "denied")
        assert "certificate" in first.reason and "too many handshakes" in last.reason
        assert api.app[AUTHENTICATOR].allows_handshake("127.0.0.2")


async def test_t4_16_plain_http_from_the_network_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "_is_local", lambda _: False)
    async with a_guarded_api(tmp_path, token_file=tmp_path / "api.token") as api:
        status, reported = await api.ask(TOKEN, "GET /v1/status")
        assert status == 403 and "https://" in reported
        assert await api.raw(TOKEN, "PUT /v1/stacks/a") == 403
        assert await api.raw(TOKEN, "GET /healthz") == 200


@pytest.mark.parametrize("token", ["swapi_ab", "swapi_ab_cd", "swapi_mistyped", "eyJ.eyJ.c2ln"])
def test_t4_16_cli_sends_an_issued_token_over_tls(token: str) -> None:
    assert ClientTls(TlsFiles(), token).should_use_tls("10.0.0.1:8420", "10.0.0.1")
    assert not ClientTls(TlsFiles(), TOKEN).should_use_tls("10.0.0.1:8420", "10.0.0.1")


async def test_t4_17_token_is_not_sent_to_another_cluster_or_host(api: GuardedApi) -> None:
    with pytest.raises(NoAgentError, match="token was not sent"):
        await whoami(api, "swapi_ab_" + "0" * 64)
    with pytest.raises(NoAgentError, match="mismatch"):
        await whoami(api, await api.issue("viewer"), host="localhost")


async def test_t4_17_node_certificate_is_not_accepted_as_a_server_certificate(tmp_path: Path) -> None:
    authority = ClusterCa.generate()
    files = as_files(tmp_path, authority.certificate, authority.sign_node(A_NODE, time.time()))

    async with a_guarded_api(tmp_path, cert_file=files.certificate, key_file=files.key) as impostor:
        with pytest.raises(NoAgentError, match="mismatch"):
            await whoami(impostor, TOKEN, TlsFiles(files.ca), host=A_NODE.name)


async def test_t4_17_worker_gets_a_certificate_only_for_its_own_address(api: GuardedApi, worker: PeerNetwork) -> None:
    point = generate_server_key().public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    api.own_names[:] = ["10.0.0.1"]

    _, chain = await worker.call(NODE, API_CERTIFICATE, CertificateRequest(point), 30)

    extensions = x509.load_pem_x509_certificate(chain.encode()).extensions
    assert [str(stored.value) for stored in extensions.get_extension_for_class(x509.SubjectAlternativeName).value] == [
        "127.0.0.1"
    ]
    api.trust.current = TrustedNodes({A_NODE.node: A_NODE})
    api.addresses[A_NODE.node] = Address("127.0.0.1", 8421)
    with pytest.raises(RemoteError, match="another node's address"):
        await worker.call(NODE, API_CERTIFICATE, CertificateRequest(point), 30)


async def passed_on(worker: PeerNetwork, token: str, method: str, target: str, body: bytes = b"") -> tuple[int, bytes]:
    request = ForwardedRequest(method, target, {"Authorization": f"Bearer {token}"} if token else {}, body, "unix")
    async with aclosing(worker.stream(NODE, API_REQUEST, request)) as parts:
        head, *rest = [part async for part in parts]
    return decode_head(head)[0], b"".join(rest)


async def test_voter_handles_large_requests_and_responses_forwarded_by_a_worker(
    api: GuardedApi, worker: PeerNetwork
) -> None:
    token, value = await api.issue("deployer"), "0123456789" * 8_000
    service = {"image": "web", "environment": {"LARGE": value}}
    body = json.dumps({"compose": json.dumps({"services": {"web": service}})}).encode()

    assert (await passed_on(worker, token, "PUT", "/v1/stacks/a", body))[0] == 200
    status, inspected = await passed_on(worker, token, "GET", "/v1/services/a.web/config")
    assert status == 200 and value.encode() in inspected
    assert await passed_on(worker, token, "HEAD", "/v1/services/a.web/config") == (200, b"")
    padded = b'{"compose": "services: {web: {image: web}}"}'.ljust(4_000_000)
    assert (await passed_on(worker, token, "PUT", "/v1/stacks/a", padded))[0] == 200


async def test_t4_18_worker_has_only_the_permissions_of_the_forwarded_token(
    api: GuardedApi, worker: PeerNetwork
) -> None:
    assert (await passed_on(worker, "", "PUT", "/v1/stacks/a"))[0] == 401
    assert (await passed_on(worker, await api.issue("viewer"), "PUT", "/v1/stacks/a"))[0] == 403
    for token, target in (
        ("x\r\nHost: a", "/healthz"),
        ("x", "/healthz HTTP/1.1\r\n\r\nGET /v1/backup"),
        ("x", "/\n"),
    ):
        with pytest.raises(RemoteError, match="malformed"):
            await passed_on(worker, token, "GET", target)
