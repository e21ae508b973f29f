"""Images and cosign signatures in a lab registry, built by hand so that tests can also forge invalid ones."""

import base64
import hashlib
import http.client
import io
import json
import secrets
import tarfile
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

OCI = "application/vnd.oci.image"
BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"
KEY, OTHER_KEY = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
Descriptor = dict[str, Any]


def public_pem(key: ec.EllipticCurvePrivateKey = KEY) -> str:
    return (
        key.public_key()
        .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
        .decode()
    )


def signature_of(payload: bytes, key: ec.EllipticCurvePrivateKey = KEY) -> str:
    return base64.b64encode(key.sign(payload, ec.ECDSA(hashes.SHA256()))).decode()


class Repository:
    """A new repository with an unsigned image at the tag `1`."""

    def __init__(self, address: str, root: bytes = b"") -> None:
        """Create the repository. `root` is a tar archive of its images' files."""
        self._address, self._path, self._root = address, f"shop/{secrets.token_hex(4)}", root or _one_file()
        self.name = f"{address}/{self._path}"
        self.image = self.push("1")

    @property
    def pinned(self) -> str:
        return f"{self.name}:1@{self.image['digest']}"

    def push(
        self, tag: str, version: str = "", environment: Sequence[str] = (), created: str = "", **fields: object
    ) -> Descriptor:
        """Push an image. `fields` are set in its manifest."""
        layer = self._blob(f"{OCI}.layer.v1.tar", self._root)
        variables = [f"VERSION={version or tag}", f"OF={self._path}", *environment]
        return self._manifest(tag, [layer], {"Env": variables}, created, **fields)

    def wrap_in_index(self, architectures: Sequence[str] = ("amd64", "arm64")) -> None:
        platforms = [
            {**self.image, "platform": {"os": "linux", "architecture": architecture}} for architecture in architectures
        ]
        self.image = self._put("1", f"{OCI}.index.v1+json", manifests=platforms)

    def payload(self, name: str = "", digest: str = "", **critical: str) -> bytes:
        claims = {
            "type": "cosign container image signature",
            "identity": {"docker-reference": name or self.name},
            "image": {"docker-manifest-digest": digest or self.image["digest"]},
        }
        return json.dumps({"critical": {**claims, **critical}, "optional": None}).encode()

    def layer(self, payload: bytes = b"", signature: str | None = None) -> Descriptor:
        """Build a signature layer that is valid except for the given overrides."""
        payload = payload or self.payload()
        annotations = {"dev.cosignproject.cosign/signature": signature_of(payload) if signature is None else signature}
        return {**self._blob("application/vnd.dev.cosign.simplesigning.v1+json", payload), "annotations": annotations}

    def attach(self, *layers: Descriptor) -> None:
        self._manifest(f"{self.image['digest'].replace(':', '-')}.sig", [*layers], {})

    def sign(self, payload: bytes = b"", signature: str | None = None) -> None:
        self.attach(self.layer(payload, signature))

    def sign_as_bundle(
        self, key: ec.EllipticCurvePrivateKey = KEY, digest: str = "", predicate: str = "cosign/sign/v1"
    ) -> None:
        """Attach a Sigstore bundle, as cosign 3 does in a registry without the referrers API."""
        subject = {"digest": {"sha256": (digest or self.image["digest"]).removeprefix("sha256:")}}
        statement = json.dumps({"subject": [subject], "predicateType": f"https://sigstore.dev/{predicate}"}).encode()
        signed = b"DSSEv1 28 application/vnd.in-toto+json %d %b" % (len(statement), statement)
        envelope = {"payload": base64.b64encode(statement).decode(), "signatures": [{"sig": signature_of(signed, key)}]}
        layer = self._blob(BUNDLE, json.dumps({"dsseEnvelope": envelope}).encode())
        referrer = self._manifest("bundle", [layer], {}, subject=self.image, artifactType=BUNDLE)
        self._put(self.image["digest"].replace(":", "-"), f"{OCI}.index.v1+json", manifests=[referrer])

    def _manifest(
        self, tag: str, layers: list[Descriptor], config: object, created: str = "", **fields: object
    ) -> Descriptor:
        root = {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]}
        description = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": root}
        content = json.dumps(description | ({"created": created} if created else {})).encode()
        return self._put(
            tag, f"{OCI}.manifest.v1+json", config=self._blob(f"{OCI}.config.v1+json", content), layers=layers, **fields
        )

    def _put(self, tag: str, kind: str, **fields: object) -> Descriptor:
        content = json.dumps({"schemaVersion": 2, "mediaType": kind, **fields}).encode()
        self._request("PUT", f"/v2/{self._path}/manifests/{tag}", content, kind)
        return _described(kind, content)

    def _blob(self, kind: str, content: bytes) -> Descriptor:
        found, location = _described(kind, content), self._request("POST", f"/v2/{self._path}/blobs/uploads/", b"")
        self._request("PUT", f"{location}&digest={found['digest']}", content)
        return found

    def _request(self, method: str, target: str, content: bytes, kind: str = "application/octet-stream") -> str:
        with closing(http.client.HTTPConnection(self._address, timeout=30)) as connection:
            connection.request(method, target, content, {"Content-Type": kind})
            response = connection.getresponse()
            assert response.status < 300, response.read()
            return response.headers["Location"]


def _described(kind: str, content: bytes) -> Descriptor:
    return {"mediaType": kind, "size": len(content), "digest": f"sha256:{hashlib.sha256(content).hexdigest()}"}


def _one_file() -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("empty"))
    return content.getvalue()


def _swap_image(at: Repository) -> None:
    at.sign()
    at.image = at.push("1", "evil")


def _sign_platform_alone(at: Repository) -> None:
    at.sign()
    at.wrap_in_index()


def _of_other_image(at: Repository) -> bytes:
    return at.payload(digest=at.push("2")["digest"])


def _two_halves(at: Repository) -> None:
    at.attach(at.layer(_of_other_image(at)), at.layer(signature=signature_of(at.payload(), OTHER_KEY)))


_NONE, _UNFIT = "has no signature", "no signature matches"
FORGERIES: dict[str, tuple[Callable[[Repository], None], str]] = {
    "never signed": (lambda at: None, _NONE),
    "stripped layers": (lambda at: at.attach(), _NONE),
    "stripped annotation": (lambda at: at.attach({**at.layer(), "annotations": {}}), _UNFIT),
    "cut signature": (lambda at: at.sign(signature=signature_of(at.payload())[:40]), _UNFIT),
    "r and s of zero": (lambda at: at.sign(signature="MAYCAQACAQA="), _UNFIT),
    "signed platform in an unsigned index": (_sign_platform_alone, _NONE),
    "swapped image": (_swap_image, _NONE),
    "swapped key": (lambda at: at.sign(signature=signature_of(at.payload(), OTHER_KEY)), _UNFIT),
    "swapped payload": (lambda at: at.sign(signature=signature_of(_of_other_image(at))), _UNFIT),
    "swapped media type": (lambda at: at.attach({**at.layer(), "mediaType": "text/plain"}), _NONE),
    "replayed from an image": (lambda at: at.sign(_of_other_image(at)), "another digest"),
    "replayed from a repository": (lambda at: at.sign(at.payload(f"{at.name}-test")), "another repository"),
    "replayed from a registry": (
        lambda at: at.sign(at.payload("a.org/" + at.name.split("/", 1)[1])),
        "another repository",
    ),
    "replayed from another purpose": (lambda at: at.sign(at.payload(type="attestation")), "not an image signature"),
    "an unknown critical claim": (lambda at: at.sign(at.payload(only="for tests")), "not an image signature"),
    "right key in one, right claim in another": (_two_halves, "another digest"),
    "bundle of another key": (lambda at: at.sign_as_bundle(OTHER_KEY), _UNFIT),
    "bundle of another image": (lambda at: at.sign_as_bundle(digest=at.push("2")["digest"]), "another digest"),
    "bundle with an attestation": (lambda at: at.sign_as_bundle(predicate="sbom"), "not an image signature"),
}
"""Ways to tamper with a repository, each with the expected admission error."""
