"""The properties of an image that only an inspection of its content reveals."""

from collections.abc import Mapping

from msgspec import Struct, field

from swarmlet.model.spec import HealthCheck


class ImageFacts(Struct, frozen=True):
    """The configuration and the accounts of an image."""

    problem: str = ""
    """Why some or all of the other fields are unknown."""
    user: str = ""
    health_check: HealthCheck | None = None
    volumes: tuple[str, ...] = ()
    missing_volumes: frozenset[str] = frozenset()
    """The declared VOLUMEs whose directory does not exist in the image.

    An init container could not detect this, because the runtime creates the directories.
    """
    users: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """The UID and GID, by name and by UID."""
    groups: Mapping[str, int] = field(default_factory=dict)
    programs: frozenset[str] = frozenset()
    """The file names in /bin and /usr/bin."""

    def resolve_user(self, user: str) -> tuple[str, str]:
        """Convert `USER[:GROUP]` to a UID and a GID. An unknown name is returned unchanged.

        If no group is given and the user is unknown, the GID is empty.
        """
        name, _, group = user.partition(":")
        uid, primary_gid = self.users.get(name, (name, ""))
        gid = self.groups.get(group, group or primary_gid)
        return str(uid), str(gid)
