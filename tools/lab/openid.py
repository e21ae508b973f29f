"""A small OpenID provider, written from the specifications, and the HTTPS server that it runs on.

Discovery 1.0, ID tokens and UserInfo (Core 1.0), the device flow (RFC 8628) with mandatory PKCE (RFC 7636), refresh
tokens that work once, revocation (RFC 7009). It signs without joserfc, so that a mistake there is not made on both
sides. It serves forgeries and rare responses; `lab.real_providers` has real providers.
"""

import base64
import hashlib
import json
import secrets
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import cache
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

CLIENT_ID = "swarmlet-test"
PERSON = {"email": "ada@example.org", "email_verified": True, "groups": ["shop"]}
Key = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey


@cache
def rsa_key(bits: int = 2048) -> Key:
    return rsa.generate_private_key(65537, bits)


def ec_key() -> Key:
    return ec.generate_private_key(ec.SECP256R1())


def encoded(value: object) -> str:
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def jwk_of(key: Key) -> dict[str, str]:
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return {"kty": "OKP", "crv": "Ed25519", "x": encoded(key.public_key().public_bytes_raw())}
    numbers = key.public_key().public_numbers()
    if isinstance(numbers, rsa.RSAPublicNumbers):
        return {"kty": "RSA", "n": encoded(numbers.n.to_bytes(key.key_size // 8)), "e": "AQAB"}
    return {"kty": "EC", "crv": "P-256", "x": encoded(numbers.x.to_bytes(32)), "y": encoded(numbers.y.to_bytes(32))}


def signed(claims: object, key: Key, **header: object) -> str:
    text = f"{encoded({'alg': 'RS256' if isinstance(key, rsa.RSAPrivateKey) else 'ES256', **header})}.{encoded(claims)}"
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return f"{text}.{encoded(key.sign(text.encode()))}"
    if isinstance(key, rsa.RSAPrivateKey):
        return f"{text}.{encoded(key.sign(text.encode(), padding.PKCS1v15(), SHA256()))}"
    r, s = utils.decode_dss_signature(key.sign(text.encode(), ec.ECDSA(SHA256())))
    return f"{text}.{encoded(r.to_bytes(32) + s.to_bytes(32))}"


class OpenIdProvider:
    def __init__(self) -> None:
        self.issuer, self.ca_file, self.ca = "", Path(), ""
        self.keys = {"first": rsa_key()}
        """The published keys. The last one signs."""
        self.metadata: dict[str, object] = {}
        """Overrides for the discovery document."""
        self.poll_errors = ["authorization_pending"]
        """The errors that successive polls receive before the user has confirmed."""
        self.lifetime_s, self.is_down = 3_600, False
        self.asked = Counter[str]()
        self.refresh_tokens: set[str] = set()
        self.id_token_changes: dict[str, object] = {}
        """Overrides for the claims of issued ID tokens."""
        self.response_changes: dict[str, object] = {}
        """Overrides for the device authorization and token responses. None omits a field."""
        self.make_access_token: Callable[[], str] = secrets.token_hex
        self.access_tokens: set[str] = set()
        self.user_info: dict[str, object] | str = {"sub": "1", **PERSON}
        """The UserInfo response: claims, or a JWT."""
        self.requested_scopes: list[str] = []
        self._challenges: dict[str, str] = {}
        """The PKCE challenge of each device code."""

    def claims(self, **changes: object) -> dict[str, Any]:
        """Return an ID token's claims. An override of None omits the claim."""
        now = int(time.time())
        usual = {"iss": self.issuer, "sub": "1", "aud": CLIENT_ID, "iat": now, "exp": now + self.lifetime_s}
        return {name: value for name, value in (usual | PERSON | changes).items() if value is not None}

    def token(self, **changes: object) -> str:
        kid = list(self.keys)[-1]
        return signed(self.claims(**changes), self.keys[kid], kid=kid)

    async def answer(self, request: web.Request) -> web.Response:
        self.asked[request.path] += 1
        form = {name: str(value) for name, value in (await request.post()).items()}
        if self.is_down:
            raise web.HTTPServiceUnavailable
        if request.method == "POST" and form.get("client_id") != CLIENT_ID:
            return web.json_response({"error": "invalid_client"}, status=401)
        if request.path == "/userinfo":
            return self._describe_user(request.headers["Authorization"].removeprefix("Bearer "))
        reported = self._respond_to(request.method, request.path, form)
        return web.json_response(reported, status=400 if "error" in reported else 200)

    def _describe_user(self, access_token: str) -> web.Response:
        if access_token not in self.access_tokens:
            raise web.HTTPUnauthorized
        if isinstance(self.user_info, str):
            return web.Response(text=self.user_info, content_type="application/jwt")
        return web.json_response(self.user_info)

    def _respond_to(self, method: str, path: str, form: dict[str, str]) -> dict[str, Any]:
        match method, path:
            case "GET", "/.well-known/openid-configuration":
                names = ("token", "device_authorization", "revocation", "userinfo")
                endpoints = {f"{name}_endpoint": f"{self.issuer}/{name}" for name in names}
                return {"issuer": self.issuer, "jwks_uri": f"{self.issuer}/keys"} | endpoints | self.metadata
            case "GET", "/keys":
                own = [{"kid": kid, "use": "sig", **jwk_of(key)} for kid, key in self.keys.items()]
                return {"keys": [{"kty": "of-the-future"}, {"kty": "EC"}, *own]}
            case "POST", "/device_authorization" if form.get("code_challenge_method") == "S256":
                self.requested_scopes = form["scope"].split()
                self._challenges[code := secrets.token_hex()] = form["code_challenge"]
                shown = {"user_code": "WDJB-MJHT", "verification_uri": f"{self.issuer}/device"}
                return self._changed({"device_code": code, "expires_in": 600, "interval": 0, **shown})
            case "POST", "/token" if form["grant_type"] == "urn:ietf:params:oauth:grant-type:device_code":
                if self.poll_errors:
                    return {"error": self.poll_errors.pop(0)}
                challenge = encoded(hashlib.sha256(form["code_verifier"].encode()).digest())
                return self._issue_if(self._challenges.pop(form["device_code"], None) == challenge)
            case "POST", "/token" if form["grant_type"] == "refresh_token":
                is_valid = form["refresh_token"] in self.refresh_tokens
                if "refresh_token" not in self.response_changes:
                    self.refresh_tokens.discard(form["refresh_token"])
                return self._issue_if(is_valid)
            case "POST", "/revocation":
                self.refresh_tokens.discard(form["token"])
                return {}
            case _, "/moved":
                raise web.HTTPTemporaryRedirect("/token")
        return {"error": "invalid_request"}

    def _issue_if(self, is_valid: bool) -> dict[str, Any]:
        if not is_valid:
            return {"error": "invalid_grant"}
        self.refresh_tokens.add(refresh_token := secrets.token_hex())
        self.access_tokens.add(access_token := self.make_access_token())
        tokens = {"access_token": access_token, "refresh_token": refresh_token}
        return self._changed({"token_type": "Bearer", "id_token": self.token(**self.id_token_changes), **tokens})

    def _changed(self, response: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in (response | self.response_changes).items() if value is not None}


@asynccontextmanager
async def an_openid_provider(directory: Path) -> AsyncIterator[OpenIdProvider]:
    provider = OpenIdProvider()
    async with an_https_server(directory, provider.answer) as (provider.issuer, provider.ca_file):
        provider.ca = provider.ca_file.read_text()
        yield provider


@asynccontextmanager
async def an_https_server(directory: Path, handler: Handler) -> AsyncIterator[tuple[str, Path]]:
    """Run an HTTPS server, and yield its URL and certificate file."""
    ca_file, key_file = write_certificate(directory)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(ca_file, key_file)
    runner = web.ServerRunner(web.Server(handler))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield f"https://127.0.0.1:{runner.addresses[0][1]}", ca_file
    finally:
        await runner.cleanup()


def write_certificate(directory: Path) -> tuple[Path, Path]:
    """Write a self-signed certificate for 127.0.0.1 and its key, and return both files."""
    key, name, now, day = ec_key(), x509.Name.from_rfc4514_string("CN=lab"), datetime.now(UTC), timedelta(1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .sign(key, SHA256())
    )
    ca_file, key_file = directory / "https.pem", directory / "https.key"
    ca_file.write_bytes(certificate.public_bytes(Encoding.PEM))
    key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return ca_file, key_file
