"""Tags, setting types and checks that the providers share."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, Field
from yarl import URL

from swarmlet.features.machines.providers.interface import ProviderFailed, ProviderRefused, Server, ServerRequest
from swarmlet.model.quantities import BadQuantity, parse_size_bytes
from swarmlet.model.redaction import has_credentials

CLUSTER_TAG = "swarmlet-cluster"
MACHINE_TAG = "swarmlet-machine"
CALL_TIMEOUT_S = 120.0
REQUEST_TIMEOUT_S = 30.0


def _parse_size(value: object) -> object:
    try:
        return parse_size_bytes(value) if isinstance(value, str) else value
    except BadQuantity as error:
        raise ValueError(str(error)) from None


def _check_endpoint(endpoint: str) -> str:
    """Validate a provider's API URL, and return it without a trailing slash."""
    url = URL(endpoint)
    if not url.host or not (url.scheme == "https" or (url.scheme, url.host) == ("http", "127.0.0.1")):
        raise ValueError("must be an https:// URL, because requests carry credentials")
    if has_credentials(endpoint):
        raise ValueError("must be a URL without a user, password or token, since every node stores it")
    return endpoint.rstrip("/")


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$")]
Names = Annotated[tuple[Name, ...], Field(min_length=1)]
Command = Annotated[tuple[str, ...], Field(min_length=1)]
Size = Annotated[int, BeforeValidator(_parse_size), Field(ge=64 << 20)]
Endpoint = Annotated[str, AfterValidator(_check_endpoint)]


class Deadline:
    """The time by which all steps of a call must be done."""

    def __init__(self, timeout_s: float = CALL_TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        self._ends_at = time.monotonic() + timeout_s

    def check(self) -> float:
        """Return the remaining seconds, or raise `ProviderFailed` if there are none."""
        if (remaining_s := self._ends_at - time.monotonic()) <= 0:
            raise ProviderFailed(f"no result within {self._timeout_s:g} s")
        return remaining_s


def build_tags(request: ServerRequest) -> dict[str, str]:
    """Return the tags that identify a new server."""
    return {CLUSTER_TAG: request.cluster_id, MACHINE_TAG: request.machine_id}


def build_server(server_id: str, tags: Mapping[str, str], address: str = "", problem: str = "") -> Server:
    """Return a server with the IDs from its tags. A missing tag gives an empty ID."""
    return Server(server_id, tags.get(CLUSTER_TAG, ""), tags.get(MACHINE_TAG, ""), address, problem)


def is_same_server(actual: Server, expected: Server) -> bool:
    """Return whether a server has the expected ID and both expected tags."""
    identity = (actual.id, actual.cluster_id, actual.machine_id)
    is_complete = "" not in identity  # a missing tag is empty, and must never count as a match
    return is_complete and identity == (expected.id, expected.cluster_id, expected.machine_id)


def check_tags(actual: Server, expected: Server) -> None:
    """Raise `ProviderRefused` unless a server that is about to be deleted has both expected tags."""
    if not is_same_server(actual, expected):
        raise ProviderRefused(
            f"server {expected.id} is not tagged as machine {expected.machine_id} of this cluster, so it was not "
            "deleted: restore its tags or delete it yourself"
        )


@contextmanager
def report_failures_as_refusals() -> Iterator[None]:
    """Turn `ProviderFailed` into `ProviderRefused` for read-only steps, whose failure cannot have had an effect."""
    try:
        yield
    except ProviderRefused:
        raise  # a subclass of `ProviderFailed` that keeps its own type
    except ProviderFailed as error:
        raise ProviderRefused(str(error)) from None
