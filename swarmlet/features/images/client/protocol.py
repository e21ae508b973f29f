"""Requests to the cluster's registry (OCI Distribution Specification 1.1), retried and resumed after failures."""

import hashlib
import itertools
import time
from collections.abc import Callable, Iterator, Mapping
from email.message import Message
from http import HTTPStatus
from typing import IO, Any, NamedTuple, TypeVar
from urllib.parse import parse_qsl, urlsplit

from swarmlet._util.backoff import Backoff
from swarmlet.client.blocking import ApiClient, read_chunks
from swarmlet.client.calls import ApiRequest, QueryValue
from swarmlet.client.errors import ApiError, is_transient_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
DOCKER_INDEX = "application/vnd.docker.distribution.manifest.list.v2+json"
CHUNK_BYTES = 8 * 1024 * 1024
# The attempts and their delays together outlast a leader election or an agent's restart.
ATTEMPTS_MAX = 7
BACKOFF = Backoff(0.25, 5.0)
SILENCE_S = 60.0
"""How long a node may send nothing before a request fails."""
TRANSFER_BYTES_PER_S_MIN = 1024 * 1024
T = TypeVar("T")
Progress = Callable[[str, str, int, int], None]
"""Receives a layer's digest, the current step, and the bytes done and in total. Several threads may call it."""


class Descriptor(NamedTuple):
    """A reference to a blob or a manifest."""

    media_type: str
    digest: str
    size_bytes: int

    @classmethod
    def of(cls, media_type: str, content: bytes) -> "Descriptor":
        """Describe some content."""
        return cls(media_type, f"sha256:{hashlib.sha256(content).hexdigest()}", len(content))

    @classmethod
    def parse(cls, fields: Mapping[str, Any]) -> "Descriptor":
        """Read a descriptor's JSON object."""
        return cls(fields["mediaType"], fields["digest"], int(fields["size"]))

    def as_json(self) -> dict[str, object]:
        """Return the descriptor's JSON object."""
        return {"mediaType": self.media_type, "size": self.size_bytes, "digest": self.digest}


class _Response(NamedTuple):
    """A complete response, with the address of the node that sent it."""

    address: str
    status: int
    headers: Message
    body: bytes


class Repository:
    """One repository of the cluster's registry. Threads may share it."""

    def __init__(self, client: ApiClient, name: str) -> None:
        self.client = client
        self.name = name
        self._path = f"/v2/{name.removeprefix(f'{CLUSTER_REGISTRY}/')}"

    def has_blob(self, digest: str) -> bool:
        """Return whether the repository has a blob."""
        try:
            retry(lambda: _send(self.client, ApiRequest("HEAD", f"{self._path}/blobs/{digest}")))
        except ApiError as error:
            if error.problem.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                raise
            return False  # a refused HEAD has no message, so the upload that follows reports the refusal
        return True

    def mount_blob(self, digest: str, source: str) -> bool:
        """Link a blob of another repository into this one, and return whether that worked."""
        query = {"mount": digest, "from": source.removeprefix(f"{CLUSTER_REGISTRY}/")}
        response = retry(lambda: _send(self.client, ApiRequest("POST", f"{self._path}/blobs/uploads/", query)))
        return response.status == HTTPStatus.CREATED

    def upload_blob(self, blob: Descriptor, file: IO[bytes], progress: Callable[[int], None]) -> None:
        """Upload a seekable file. After a failure, resume on the same node if possible, or else start again."""
        # The latest response about the upload. Its `Location` header is the URL for the next request.
        upload: _Response | None = None

        def attempt() -> None:
            nonlocal upload
            offset = _find_upload_offset(self.client, upload) if upload else None  # None: start a new upload
            if upload is None or offset is None:
                upload = _send(self.client, ApiRequest("POST", f"{self._path}/blobs/uploads/"))
                offset = 0

            # An upload is a file on one node, so all its requests go there.
            node = self.client.at(upload.address)
            file.seek(offset)
            while chunk := file.read(CHUNK_BYTES):
                headers = {
                    "Content-Type": "application/octet-stream",
                    "Content-Range": f"{offset}-{offset + len(chunk) - 1}",
                }
                upload = _send(node, _build_upload_request("PATCH", upload)._replace(content=chunk, headers=headers))
                offset += len(chunk)
                progress(offset)
            # The node responds to the final request only after it has copied the blob to another node.
            final_request = _build_upload_request("PUT", upload, digest=blob.digest)
            _send(node, final_request._replace(silence_s=_transfer_timeout_s(blob)))

        retry(attempt)

    def put_manifest(self, manifest: Descriptor, content: bytes, tag: str = "") -> None:
        """Store a manifest whose blobs or child manifests the repository has."""
        path = f"{self._path}/manifests/{tag or manifest.digest}"
        headers = {"Content-Type": manifest.media_type}
        retry(lambda: _send(self.client, ApiRequest("PUT", path, {}, content, headers)))

    def delete_tag(self, tag: str) -> None:
        """Remove a tag. Its manifest stays until garbage collection finds it unused."""
        retry(lambda: _send(self.client, ApiRequest("DELETE", f"{self._path}/manifests/{tag}")))

    def read_manifest(self, digest: str) -> bytes:
        """Return a manifest's content."""
        # Reading needs only the digest. The size would only extend the timeout, and a manifest is small.
        return b"".join(self.read_blob(Descriptor("", digest, 0)))

    def read_blob(self, blob: Descriptor) -> Iterator[bytes]:
        """Yield a blob or a manifest, resuming after failures. It is verified only once the iteration has ended."""
        offset = 0
        hasher = hashlib.sha256()
        for attempt in itertools.count(1):
            headers = {"Range": f"bytes={offset}-"} if offset else {}
            path = f"{self._path}/blobs/{blob.digest}"
            request = ApiRequest("GET", path, headers=headers, silence_s=_transfer_timeout_s(blob))
            try:
                with self.client.open(request) as (address, response):
                    for chunk in read_chunks(request, address, response):
                        hasher.update(chunk)
                        offset += len(chunk)
                        yield chunk
                break
            except SwarmletError as error:
                _pause_or_raise(error, attempt)
        if f"sha256:{hasher.hexdigest()}" != blob.digest:
            raise ActionFailed("BadDigest", f"the content of {blob.digest} was damaged on the way: try again")


def parse_pushed_name(name: str) -> ImageReference:
    """Parse `[swarmlet.internal/]STACK/NAME[:TAG]`. Raises `ActionFailed`."""
    full_name = f"{CLUSTER_REGISTRY}/{name.removeprefix(f'{CLUSTER_REGISTRY}/')}"
    reference = ImageReference.parse(full_name)
    # Parse the name without the added prefix too, to refuse one that names another registry.
    as_written = ImageReference.parse(name)
    is_in_cluster_registry = as_written is not None and as_written.registry in ("", CLUSTER_REGISTRY)
    if reference is None or "/" not in reference.path or not is_in_cluster_registry:
        raise ActionFailed("BadImageName", f"{name} is not a name in the cluster's registry: use STACK/NAME:TAG")
    return reference


def ignore_progress(_layer: str, _step: str, _done_bytes: int, _total_bytes: int) -> None:
    """Show no progress."""


def retry(action: Callable[[], T]) -> T:
    """Call an idempotent function until it succeeds, fails with a permanent error, or runs out of attempts."""
    attempt = 1
    while True:
        try:
            return action()
        except SwarmletError as error:
            _pause_or_raise(error, attempt)
        attempt += 1


def _pause_or_raise(error: SwarmletError, attempt: int) -> None:
    """Sleep before the next attempt, or raise the error if it is permanent or this was the last attempt."""
    # Status 416 means that an upload is busy or at another offset. The next attempt asks for the offset again.
    retried_statuses = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE)
    is_retried = is_transient_error(error) or (isinstance(error, ApiError) and error.problem.status in retried_statuses)
    if not is_retried or attempt >= ATTEMPTS_MAX:
        raise error
    time.sleep(BACKOFF.delay_s(attempt))


def _send(client: ApiClient, request: ApiRequest) -> _Response:
    """Send one request, and read its whole response."""
    request = request._replace(silence_s=max(request.silence_s or 0, SILENCE_S))
    with client.open(request) as (address, response):
        return _Response(address, response.status, response.headers, b"".join(read_chunks(request, address, response)))


def _build_upload_request(method: str, upload: _Response, **query: QueryValue) -> ApiRequest:
    """Build a request to the URL in the `Location` header of an upload's latest response."""
    location = urlsplit(upload.headers.get("Location", ""))
    return ApiRequest(method, location.path, {**dict(parse_qsl(location.query)), **query})


def _find_upload_offset(client: ApiClient, upload: _Response) -> int | None:
    """Return how many bytes of an interrupted upload its node has, or None if it cannot be resumed."""
    try:
        status = _send(client.at(upload.address), _build_upload_request("GET", upload))
    except SwarmletError:
        return None
    # The header is `0-LAST`, with the inclusive offset of the last byte. `0-0` can mean no byte or one byte.
    last_offset = int(status.headers.get("Range", "0-0").rpartition("-")[2])
    is_ambiguous = last_offset == 0
    return None if is_ambiguous else last_offset + 1


def _transfer_timeout_s(blob: Descriptor) -> float:
    """Return how long a node may send nothing while it copies a whole blob from or to another node."""
    return SILENCE_S + blob.size_bytes / TRANSFER_BYTES_PER_S_MIN
