"""The parts of `docker inspect` that an adoption needs, under Docker's own field names."""

from posixpath import join, normpath

from msgspec import Struct, field

from swarmlet.model.image_reference import ImageReference, qualify_as_docker

LABEL_PREFIX = "com.docker.compose."


class _Record(Struct, frozen=True, rename="pascal"):
    """An object of Docker's API."""


class Mount(_Record, frozen=True):
    """A volume, bind mount or tmpfs of a container."""

    type: str
    destination: str
    source: str = ""
    name: str = ""
    is_writable: bool = field(default=True, name="RW")


class Config(_Record, frozen=True):
    """The settings of an image, or those of a container including its image's."""

    image: str = ""
    """For a container, the name by which its image was chosen."""
    env: list[str] | None = None
    cmd: list[str] | None = None
    entrypoint: list[str] | None = None
    user: str = ""
    hostname: str = ""
    labels: dict[str, str] | None = None
    volumes: dict[str, object] | None = None
    stop_timeout: int | None = None

    @property
    def environment(self) -> dict[str, str]:
        """The variables that have a value."""
        pairs = (entry.partition("=") for entry in self.env or ())
        return {name: value for name, separator, value in pairs if separator}


class Binding(_Record, frozen=True):
    """The host's side of a published port."""

    host_ip: str = ""
    host_port: str = ""
    """Empty, or a range, if Docker chooses the number."""


class RestartPolicy(_Record, frozen=True):
    """When Docker starts a container again."""

    name: str = ""
    maximum_retry_count: int = 0

    def format(self) -> str:
        """Return the value for `docker update --restart`."""
        return f"{self.name}:{self.maximum_retry_count}" if self.maximum_retry_count else self.name or "no"


class HostConfig(_Record, frozen=True):
    """The settings of a container that concern its host."""

    restart_policy: RestartPolicy = RestartPolicy()
    port_bindings: dict[str, list[Binding] | None] | None = None
    """By the container's port, such as `80/tcp`."""
    network_mode: str = ""


class Health(_Record, frozen=True):
    """The result of a container's health check."""

    status: str = ""


class State(_Record, frozen=True):
    """Whether a container runs, and since when."""

    running: bool
    started_at: str = ""
    pid: int = 0
    health: Health | None = None


class NetworkSettings(_Record, frozen=True):
    """The networks of a container, by name."""

    networks: dict[str, object] | None = None


class Container(_Record, frozen=True):
    """A container, whether or not it runs."""

    id: str
    path_name: str = field(name="Name")
    image_id: str = field(name="Image")
    state: State
    config: Config
    created: str = ""
    host_config: HostConfig = HostConfig()
    mounts: list[Mount] = []
    network_settings: NetworkSettings = NetworkSettings()

    @property
    def name(self) -> str:
        """The name that Docker's commands take."""
        return self.path_name.removeprefix("/")

    @property
    def project(self) -> str:
        """The name of its Compose project, if it has one."""
        return self.get_label("project")

    @property
    def service(self) -> str:
        """Its Compose service. Empty for a container of `docker compose run`."""
        return "" if self.get_label("oneoff").lower() == "true" else self.get_label("service")

    def get_label(self, name: str) -> str:
        """Return one of Compose's labels, or an empty string."""
        return (self.config.labels or {}).get(LABEL_PREFIX + name, "")

    def list_paths(self, label: str) -> list[str]:
        """Return the absolute paths in one of Compose's labels."""
        directory = self.get_label("project.working_dir")
        return [normpath(join(directory, path)) for path in self.get_label(label).split(",") if path]


class Pull(_Record, frozen=True):
    """A repository from which an image was pulled."""

    repository: str = ""


class Identity(_Record, frozen=True):
    """The origin of an image. Only the containerd store of a recent Docker reports it."""

    pull: list[Pull] | None = None


class Image(_Record, frozen=True):
    """An image in Docker's store."""

    id: str
    config: Config = Config()
    size: int = 0
    repo_digests: list[str] | None = None
    identity: Identity | None = None

    def list_pulled_digests(self, repository: str) -> list[str]:
        """Return the image's digests in a repository, or none unless it is known to have come from there."""
        pulls = self.identity.pull if self.identity else None
        if any(_is_in_repository(pull.repository, repository) for pull in pulls or ()):
            return [self.id]  # in the containerd store, that is the registry's digest
        names = [name for name in self.repo_digests or () if _is_in_repository(name, repository)]
        digests = [name.partition("@")[2] for name in names]
        # The containerd store lists the id under each of an image's names, also if it was built or tagged locally.
        return [digest for digest in digests if digest != self.id]


class Volume(_Record, frozen=True):
    """A volume of Docker."""

    name: str
    driver: str = "local"
    options: dict[str, str] | None = None

    @property
    def is_plain(self) -> bool:
        """Whether its files stay at its mount point when no container uses it."""
        return self.driver == "local" and not self.options


class Daemon(_Record, frozen=True):
    """The output of `docker info`."""

    docker_root_dir: str
    security_options: list[str] | None = None


def _is_in_repository(name: str, repository: str) -> bool:
    image = ImageReference.parse(qualify_as_docker(name))
    return image is not None and image.repository == repository
