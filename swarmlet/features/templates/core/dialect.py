"""What the conversion needs to know about a template's format."""

from abc import ABC, abstractmethod
from enum import Enum
from typing import NamedTuple


class PathMatch(Enum):
    """How a route's path is compared with a request's. A value is the key in the long syntax of `path`."""

    SEGMENTS = ""
    STRING_PREFIX = "starts_with"
    """Traefik's `PathPrefix`, which may end within a segment."""
    EXACT = "exact"


class Route(NamedTuple):
    """A route that a template asks for."""

    service: str
    host: str
    port: str
    """Empty if the template does not name it."""
    path: str
    strips_path: bool
    match: PathMatch = PathMatch.STRING_PREFIX
    compresses: bool = False
    is_http2: bool = False
    is_denied: bool = False


class Dialect(ABC):
    """One template's additions to Compose. Texts are Compose text (see `variables`). Methods raise `SwarmletError`."""

    routes: list[Route]
    files: dict[str, str]
    """The contents of the files that it supplies, by the path at which it mounts them."""

    @abstractmethod
    def look_up(self, name: str) -> str | None:
        """Return a variable's value, or None if it is unset."""

    @abstractmethod
    def adapt_labels(self, service: str, labels: dict[str, str]) -> dict[str, str]:
        """Return a service's labels as plain Compose would have to say them, before any interpolation."""

    @abstractmethod
    def list_env_file(self) -> list[str]:
        """Return the names of the variables that the product would write to `.env`."""

    @abstractmethod
    def adapt_environment(self, environment: dict[str, str | None], scripts: str) -> dict[str, str | None]:
        """Return a service's environment as plain Compose would have to say it, before any interpolation.

        Args:
            scripts: The service's commands and files, which may read variables that it does not declare.
        """
