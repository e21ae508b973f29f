"""How a service answers HTTP from outside (`ServiceSpec.ingress`): at which hosts and paths, and on what conditions."""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import Frozen

Port = Annotated[int, Field(ge=1, le=65535)]


class PlainHttp(StrEnum):
    """What becomes of requests without TLS."""

    AUTO = "auto"
    """They are sent to HTTPS where clients trust the host's certificate, and else answered."""
    SERVE = "serve"
    REDIRECT = "redirect"


class RequestRate(Frozen):
    """What each client may ask."""

    requests_per_s: float = Field(gt=0)
    burst: int = Field(ge=1)
    """So many at once, when it has been quiet before."""


class IngressCanary(Frozen):
    """Another service that answers some of the clients."""

    service: str
    """Its id."""
    percent: int = Field(ge=1, le=100)


class HttpPolicy(Frozen):
    """What a route asks of requests, and does with them. The defaults let everybody in and change nothing."""

    is_exact: bool = False
    """Its path is meant alone, without those below it."""
    strips_path: bool = False
    redirect: str = ""
    """Where clients are sent instead of to the service, with the rest of their path."""
    plain: PlainHttp = PlainHttp.AUTO
    request_headers: dict[str, str] = Field(default_factory=dict)
    """That the service gets in place of the client's; an empty one: none."""
    response_headers: dict[str, str] = Field(default_factory=dict)
    """Likewise, for clients."""
    users: dict[str, str] = Field(default_factory=dict)
    """Who may come in, and the hashes of their passwords (bcrypt); empty: everybody."""
    allow_from: tuple[str, ...] = ()
    """Ranges of clients' addresses; empty: all."""
    body_bytes_max: int = Field(default=0, ge=0)
    """0: no limit."""
    answer_within_s: float = Field(default=60.0, gt=0)
    """Until the answer begins."""
    rate: RequestRate | None = None
    is_sticky: bool = False
    """A client stays with the task that answered it first."""
    is_http2: bool = False
    """Tasks are asked by HTTP/2 without TLS, which gRPC needs."""
    canary: IngressCanary | None = None


class HttpRoute(Frozen):
    host: str = ""
    """`*.example.org` is any with one label more. Empty: any at all."""
    path: str = "/"
    """It, and all below it."""
    port: Port
    """Of the container."""
    policy: HttpPolicy | None = None
    """None: no node answers there. So it was deployed before nodes could, for exports alone."""
