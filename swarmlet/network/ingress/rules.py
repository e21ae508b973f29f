"""What the ingress is told by the agent: which hosts and paths lead to which service, and what is asked of requests.

Pure, and without the model's libraries. An agent of another release may tell fewer fields: new ones come last, with a
default that means what was so before (`table.trimmed`).
"""

from typing import NamedTuple

from swarmlet.model.ids import ServiceId

ANY_HOST = "*"


class Backend(NamedTuple):
    """Who answers. The way there is the table's route at `table.backend(service, port)`."""

    service: ServiceId
    port: int
    """Of the container."""
    share: int = 100
    """Of all clients, in percent."""


class Rate(NamedTuple):
    """What one client's address may ask: a token bucket."""

    requests_per_s: float
    burst: int


class Rule(NamedTuple):
    """One host and path. What is more exact wins: the host itself before `*.parent` before `*`; an exact path before a
    prefix, a longer one before a shorter."""

    host: str
    """Lower case, as in certificates: `shop.example.org`, `*.example.org` for one label more, `*` for any."""
    path: str
    """Begins with a slash. A prefix of whole segments: `/a` is `/a` and `/a/b`, and not `/ab`."""
    backends: tuple[Backend, ...]
    """Their shares are 100 together. Empty where `redirect` answers."""
    is_exact: bool = False
    """`path` is meant alone."""
    strips_path: bool = False
    """The service is asked without the prefix; it hears of that in `X-Forwarded-Prefix`."""
    redirect: str = ""
    """Where clients are sent (308), with the rest of the path and the question: the service is not asked."""
    plain: str = "auto"
    """What becomes of requests by plain HTTP: `serve`, `redirect` to HTTPS, or `auto`: the latter where clients trust
    the host's certificate."""
    request_headers: tuple[tuple[str, str], ...] = ()
    """That the service gets in place of the client's; with an empty value: it gets none."""
    response_headers: tuple[tuple[str, str], ...] = ()
    users: tuple[tuple[str, str], ...] = ()
    """Names and hashes of passwords (bcrypt): others are asked for one (RFC 7617)."""
    allow_from: tuple[str, ...] = ()
    """Networks of clients; empty: all."""
    body_bytes_max: int = 0
    """0: none."""
    answer_within_s: float = 60.0
    """How long the service may take until its answer begins."""
    rate: Rate | None = None
    is_sticky: bool = False
    """A cookie keeps a client with the task that answered it first."""
    is_http2: bool = False
    """Tasks are asked by HTTP/2."""

    @property
    def service(self) -> str:
        """Whose rule it is; empty where it redirects."""
        return self.backends[0].service if self.backends else ""
