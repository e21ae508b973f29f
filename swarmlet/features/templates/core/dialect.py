"""What the conversion needs to know about a template's format."""

from abc import ABC, abstractmethod
from typing import NamedTuple


class Route(NamedTuple):
    """A route that a template asks for."""

    service: str
    host: str
    port: str
    """Empty if the template does not name it."""
    path: str
    strips_path: bool


class Dialect(ABC):
    """One template's additions to Compose. Texts are Compose text (see `variables`). Methods raise `SwarmletError`."""

    routes: list[Route]
    files: dict[str, str]
    """The contents of the files that it supplies, by the path at which it mounts them."""

    @abstractmethod
    def look_up(self, name: str) -> str | None:
        """Return a variable's value, or None if it is unset."""

    @abstractmethod
    def list_env_file(self) -> list[str]:
        """Return the names of the variables that the product would write to `.env`."""

    @abstractmethod
    def adapt_environment(self, environment: dict[str, str | None], scripts: str) -> dict[str, str | None]:
        """Return a service's environment as plain Compose would have to say it, before any interpolation.

        Args:
            scripts: The service's commands and files, which may read variables that it does not declare.
        """
