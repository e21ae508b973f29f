"""Compare a project's files with its containers under Docker, and plan what an adoption takes over.

The stack is made from the files, but gets the containers' images and data. The two must therefore agree, and whatever
differs is a problem that refuses the adoption. Data that would stay behind is a risk, which the user must accept. What
else differs under swarmlet is a note. Messages name variables but never their values.
"""

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from graphlib import TopologicalSorter
from itertools import permutations
from pathlib import PurePosixPath
from posixpath import basename, join, normpath

from msgspec import Struct

from swarmlet.compose import ParsedStack
from swarmlet.features.adoption.core import docker
from swarmlet.model.bundles import PathKind
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.disposable_paths import is_disposable_path
from swarmlet.model.host_names import replica_host_name
from swarmlet.model.image_reference import qualify_as_docker
from swarmlet.model.images import is_pushed
from swarmlet.model.quantities import format_name_list
from swarmlet.model.service.container import Namespace, NetworkMode
from swarmlet.model.service.placement import HOSTNAME, Constraint
from swarmlet.model.spec import Mount, MountKind, ServiceMode, ServiceSpec, VolumeMode
from swarmlet.model.volume_claims import host_path_of, path_label

NAMES_SHOWN_MAX = 5
RISK_NAMES_SHOWN_MAX = 20
UNNEEDED_DIRECTORIES = ("/var/tmp", "/var/log")  # nosec B108 # paths in a container
"""A program starts without its files there. They are not lost either, because Docker's container is kept."""
DOCKER_INIT_PATHS = ("/sbin/docker-init", "/usr/sbin/docker-init")
HTTP_PORTS = (80, 443)
COPY_EFFECT = "The services get a read-only copy, which changes only with a deploy."
APPLY_OR_UNDO = "Undo the edit, or apply it with 'docker compose up -d'."


class Survey(Struct, frozen=True):
    """What Docker and the host report."""

    containers: Sequence[docker.Container]
    """All containers of the host, including those of other projects."""
    images: Mapping[str, docker.Image]
    """The project's images, by id."""
    volumes: Mapping[str, docker.Volume]
    """The project's volumes, by name."""
    written_paths: Mapping[str, Sequence[str]]
    """The paths that `docker diff` shows, by the id of each of the project's containers."""
    host_named_paths: Mapping[str, str]
    """By the same ids: a path in the container's data that is named after its host name, or an empty string."""
    real_paths: Mapping[str, str]
    """The source of each mount of a container, without symbolic links."""
    contentless_paths: Mapping[str, Collection[str]] = {}
    """By container id: the written paths that are known to be directories, sockets or pipes."""

    def resolve(self, path: str) -> PurePosixPath:
        """Return a mounted path of the host without symbolic links."""
        return PurePosixPath(self.real_paths.get(path, path))


class Copy(Struct, frozen=True, order=True):
    """A directory of the host whose content becomes a volume."""

    volume: str
    source: str
    is_anonymous: bool = False


class Port(Struct, frozen=True, order=True):
    """A port of the host that passes from Docker to swarmlet."""

    number: int
    protocol: str
    address: str = ""


class Plan(Struct):
    """What an adoption does. It may begin only if there are no `problems`."""

    waves: list[list[docker.Container]] = []
    """The project's containers in the order in which they start. Those of one wave do not depend on each other."""
    images: dict[str, str] = {}
    """The id of the image to take from Docker, by service."""
    copies: set[Copy] = set()
    ports: set[Port] = set()
    host_names: dict[str, dict[str, str]] = {}
    """By volume, its `Volume.host_names`."""
    notes: list[str] = []
    risks: list[Risk] = []
    problems: list[str] = []

    @property
    def containers(self) -> list[docker.Container]:
        """The project's containers in the order in which they start."""
        containers = []
        for wave in self.waves:
            containers += wave
        return containers


def plan_adoption(parsed: ParsedStack, folder: str, survey: Survey) -> Plan:
    """Plan the adoption of the Docker project that has a stack's name. `folder` has its first Compose file."""
    plan = Plan()
    own = [container for container in survey.containers if container.project == parsed.name and container.service]
    own.sort(key=lambda container: (int(container.get_label("container-number") or 1), container.name))

    sorter = TopologicalSorter({name: spec.depends_on.keys() for name, spec in parsed.services.items()})
    # Docker cannot start a container before the one whose network it joins.
    for container, owner in permutations(own, 2):
        are_enabled = container.service in parsed.services and owner.service in parsed.services
        if are_enabled and container.host_config.network_mode == f"container:{owner.id}":
            sorter.add(container.service, owner.service)
    sorter.prepare()
    while names := sorter.get_ready():
        plan.waves.append([container for container in own if container.service in names])
        sorter.done(*names)
    # A stopped container without a service is never started. It takes part so that no reboot starts it either.
    orphans = [container for container in own if container.service not in parsed.services]
    plan.waves = [wave for wave in (*plan.waves, orphans) if wave]
    for container in orphans:
        _report_orphan(plan, parsed, container)

    for name, spec in parsed.services.items():
        replicas = [container for container in own if container.service == name]
        _ServicePlanner(plan, parsed, folder, survey, spec).run(replicas)
    _check_relative_paths(plan, parsed, folder)
    _check_sources(plan, parsed, survey)
    _check_docker_socket(plan)
    _check_neighbours(plan, parsed.name, survey)
    plan.notes = list(dict.fromkeys(plan.notes))
    plan.problems = list(dict.fromkeys(plan.problems))
    return plan


def list_placement_problems(parsed: ParsedStack, plan: Plan, node: str) -> list[str]:
    """Return the services that need this host, and that a cluster of several nodes could start on another."""
    copied_names = {copy.volume for copy in plan.copies}
    constraint = Constraint(attribute=HOSTNAME, value=node)
    problems = []
    for name, spec in parsed.services.items():
        template = spec.template
        # The scheduler prefers the nodes on which a path has content, but cannot tell whose content is the right one.
        needs = [host_path_of(mount, slot=1) for mount in template.mounts if not mount.is_system_path]
        if template.options.network is NetworkMode.HOST:
            needs.append("the network")
        need = next(filter(None, needs), "")
        follows_copy = any(mount.source in copied_names for mount in template.mounts)
        runs_here = follows_copy or spec.mode is ServiceMode.GLOBAL or constraint in spec.placement.constraints
        if need and not runs_here:
            remedy = f"Add {constraint} to its deploy.placement.constraints."
            problems.append(f"{name} uses {need} of this host, but could start on another node. {remedy}")
    return problems


def select_own_files(container: docker.Container, written_paths: Collection[str]) -> set[str]:
    """Return the paths of `docker diff` that the container's programs have changed."""
    mount_points = {normpath(mount.destination) for mount in container.mounts}
    mount_points.update(DOCKER_INIT_PATHS)
    # Docker also lists the directories that lead to a changed file or to a mount point.
    directories: set[str] = set()
    for path in mount_points.union(written_paths):
        directories.update(map(str, PurePosixPath(path).parents))
    return set(written_paths) - directories - mount_points


def is_temporary(path: str) -> bool:
    """Return whether a path in a container is one that programs use for files they can do without."""
    return is_disposable_path(path) or any(map(PurePosixPath(path).is_relative_to, UNNEEDED_DIRECTORIES))


class _ServicePlanner:
    """Adds one service to a plan."""

    def __init__(self, plan: Plan, parsed: ParsedStack, folder: str, survey: Survey, spec: ServiceSpec) -> None:
        self._plan = plan
        self._parsed = parsed
        self._folder = folder
        self._survey = survey
        self._spec = spec
        self._template = spec.template
        self._lasting_files: dict[str, list[str]] = {}
        """The files outside volumes that are not temporary, by the name of their container."""

    def run(self, replicas: Sequence[docker.Container]) -> None:
        """Compare the service with its containers, and add their image, data and ports."""
        spec = self._spec
        if not replicas:
            self._refuse("has no container. Create it with 'docker compose up -d', or put the service into a profile.")
            return
        if len(replicas) != spec.replicas and spec.job is None:
            count = len(replicas)
            self._refuse(f"has {count} under Docker, but {spec.replicas} in the files. Set deploy.replicas to {count}.")
        self._add_image(replicas)
        for slot, container in enumerate(replicas, 1):
            if differences := list(self._list_differences(container)):
                self._refuse(f"differs from the files in {_format_names(differences)}. {APPLY_OR_UNDO}")
            if not container.state.running:
                self._note("is not running under Docker, and will be started.")
            self._add_mounts(container, slot)
            self._add_ports(container)
            self._check_host_name(container, is_only_replica=len(replicas) == 1)
            self._check_written_files(container)
        self._hold_lasting_files()

    def _refuse(self, text: str) -> None:
        self._plan.problems.append(f"{self._spec.name} {text}")

    def _note(self, text: str) -> None:
        self._plan.notes.append(f"{self._spec.name} {text}")

    def _add_image(self, replicas: Sequence[docker.Container]) -> None:
        image_id = replicas[0].image_id
        if any(container.image_id != image_id for container in replicas):
            self._refuse("runs several images. Run 'docker compose up -d'.")
        if "@" in self._template.image:
            return  # the digest names the same image in its registry
        self._plan.images[self._spec.name] = image_id
        # A service whose `image` is built by another service has that service's image under swarmlet.
        for other, other_id in self._plan.images.items():
            has_same_name = self._parsed.services[other].template.image == self._template.image
            if has_same_name and other_id != image_id and is_pushed(self._template.image):
                self._refuse(f"runs another build of its image than {other}. Run 'docker compose up -d'.")

    def _list_differences(self, container: docker.Container) -> Iterator[str]:
        """Yield the settings that a container would not get from the files and its image."""
        template = self._template
        actual = container.config
        defaults = self._survey.images[container.image_id].config
        if not is_pushed(template.image) and qualify_as_docker(actual.image) != qualify_as_docker(template.image):
            yield "its image"

        # An entry point in the files discards the image's command too.
        entrypoint = defaults.entrypoint if template.entrypoint is None else template.entrypoint
        default_command = defaults.cmd if template.entrypoint is None else None
        expected_arguments = [*(entrypoint or ()), *(template.command or default_command or ())]
        if [*(actual.entrypoint or ()), *(actual.cmd or ())] != expected_arguments:
            yield "its command"
        if actual.user != (template.user or defaults.user):
            yield "its user"

        # A name without a value, which Compose passes on if the shell lacks it, removes the image's variable.
        unset_names = {entry for entry in actual.env or () if "=" not in entry}
        expected = {name: value for name, value in defaults.environment.items() if name not in unset_names}
        expected |= template.environment
        environment = actual.environment
        for name in sorted(expected.keys() | environment.keys()):
            if expected.get(name) != environment.get(name):
                yield f"the variable {name}"

    def _check_host_name(self, container: docker.Container, *, is_only_replica: bool) -> None:
        """Require the files to name the host name of a program that visibly depends on it.

        Its volumes keep the name anyway (`_add_copy`), but host paths, clones and restored backups do not.
        """
        options = self._template.options
        host_name = container.config.hostname
        path = self._survey.host_named_paths.get(container.id)
        if not path or options.hostname == host_name or Namespace.UTS in options.host_namespaces:
            return
        cause = f"may ignore {path} under another host name."
        is_copied = any(PurePosixPath(path).is_relative_to(copy.source) for copy in self._plan.copies)
        if is_only_replica:
            self._refuse(f"{cause} Add 'hostname: \"{host_name}\"' to it. Docker need not restart it.")
        elif options.hostname or not is_copied:  # the files cannot give each replica its old name
            self._refuse(f"{cause} Make each replica a service of its own, with its present hostname.")

    def _add_ports(self, container: docker.Container) -> None:
        actual = set()
        for target, bindings in (container.host_config.port_bindings or {}).items():
            protocol = target.partition("/")[2]
            for binding in bindings or ():
                if not binding.host_port.isdecimal() or binding.host_port == "0":
                    self._note(f"gets another number for its port {target}, because the files name none.")
                    continue
                port = Port(int(binding.host_port), protocol, binding.host_ip)
                actual.add((port.number, target))
                self._plan.ports.add(port)
        declared = {(port.published, f"{port.target}/{port.protocol}") for port in self._template.published_ports}
        if actual != {(number, target) for number, target in declared if number} and not self._template.ports_on_host:
            self._refuse(f"differs from the files in its ports. {APPLY_OR_UNDO}")
        self._plan.ports.update(Port(port.target, port.protocol) for port in self._template.ports_on_host)

    def _add_mounts(self, container: docker.Container, slot: int) -> None:
        """Decide what becomes of each mount of a container, and refuse those that only one side has."""
        declared = {normpath(mount.target): mount for mount in self._template.mounts}
        actual = {normpath(mount.destination): mount for mount in container.mounts if mount.type != "tmpfs"}
        name = self._spec.name
        relative = {normpath(mount.target): mount for mount in self._parsed.relative_mounts if mount.service == name}
        file_targets = {normpath(file.target) for file in self._template.files}

        for target in sorted(declared.keys() | actual.keys() | relative.keys()):
            if target in relative:
                source = normpath(join(self._folder, relative[target].path))
                is_same = self._find_host_path(actual, target) == source
                if is_same and relative[target].volume:
                    self._add_copy(Copy(relative[target].volume, source), container, slot)
            elif target not in actual:
                is_same = declared[target].kind is MountKind.TMPFS
            elif actual[target].type == "volume":
                is_same = self._add_volume(container, actual[target], declared.get(target), slot)
            elif target in declared:
                mount = declared[target]
                is_same = mount.kind is MountKind.BIND and normpath(mount.source) == normpath(actual[target].source)
                if is_same and mount.is_writable_host_path:
                    self._note(f"keeps using {mount.source} in place, so going back does not undo its writes there.")
            else:
                is_same = target in file_targets  # Compose mounts secrets and configs from the host
            if not is_same:
                self._refuse(f"differs from the files in its mount at {target}. {APPLY_OR_UNDO}")

    @staticmethod
    def _find_host_path(mounts: Mapping[str, docker.Mount], target: str) -> str:
        """Return the host's path that a container sees at `target` through a bind mount, or an empty string."""
        path = PurePosixPath(target)
        for parent in (path, *path.parents):
            if mount := mounts.get(str(parent)):
                return normpath(join(mount.source, path.relative_to(parent))) if mount.type == "bind" else ""
        return ""

    def _add_volume(self, container: docker.Container, actual: docker.Mount, declared: Mount | None, slot: int) -> bool:
        """Plan the copy of a Docker volume. Return False if the files do not have this mount."""
        spec = self._spec
        target = normpath(actual.destination)
        if declared is None:
            image_targets = self._survey.images[container.image_id].config.volumes or ()
            if target not in map(normpath, image_targets):
                return False
        elif declared.kind is not MountKind.VOLUME or declared.source not in ("", actual.name):
            return False

        if declared is not None and declared.driver_options:
            if declared.driver_options != self._survey.volumes[actual.name].options:
                return False
            self._note(f"mounts {actual.name} with the same driver_opts, so nothing is copied from it.")
        elif not self._survey.volumes[actual.name].is_plain:
            self._refuse(f"mounts {actual.name}, which is not a plain local volume. Declare its driver_opts.")
        elif declared is not None and declared.source:
            if slot > 1 and spec.volume_mode is VolumeMode.PER_REPLICA:
                self._refuse(f"shares {actual.name} among its replicas. Set x-swarmlet.volume_mode to shared.")
            self._add_copy(Copy(declared.source, actual.source), container, slot)
        elif spec.pin_to_data and spec.job is None:
            suffix = f"~{slot}" if slot > 1 else ""
            name = f"{self._parsed.name}.{spec.name}~{path_label(target)}{suffix}"
            self._add_copy(Copy(name, actual.source, is_anonymous=True), container, slot)
        else:
            self._note(f"starts with an empty {target}, because the files declare its anonymous volumes disposable.")
        return True

    def _add_copy(self, copy: Copy, container: docker.Container, slot: int) -> None:
        """Plan a copy, and let the replica keep its host name, on which the content of any file may depend."""
        self._plan.copies.add(copy)
        if container.config.hostname and not self._template.options.hostname:
            host_names = self._plan.host_names.setdefault(copy.volume, {})
            host_names[replica_host_name(self._spec.name, slot, "")] = container.config.hostname

    def _check_written_files(self, container: docker.Container) -> None:
        """Collect the files that a container has changed outside its mounts, and name the temporary ones."""
        paths = set(self._survey.written_paths.get(container.id, ()))
        files = select_own_files(container, paths) - {normpath(mount.target) for mount in self._template.mounts}
        files.difference_update(self._survey.contentless_paths.get(container.id, ()))
        if temporary_files := sorted(filter(is_temporary, files)):
            self._note(f"has temporary files and logs, which stay in Docker: {_format_names(temporary_files)}.")
        if lasting_files := sorted(files.difference(temporary_files)):
            self._lasting_files[container.name] = lasting_files

    def _hold_lasting_files(self) -> None:
        """Add a risk if the service would start without files that it has written outside its volumes.

        Copying them into the new container would only postpone their loss to the first build, update or move.
        """
        if not self._lasting_files:
            return
        files = sorted(set[str]().union(*self._lasting_files.values()))
        container_name = min(self._lasting_files)
        example = shlex.quote(f"{container_name}:{self._lasting_files[container_name][0]}")
        text = (
            f"{self._spec.name} starts WITHOUT ITS CHANGES outside its volumes, which stay in Docker's container: "
            f"{format_name_list(files, RISK_NAMES_SHOWN_MAX)}. To keep one, copy it out as with 'docker cp {example} "
            ".', mount it or its directory, and run 'docker compose up -d'"
        )
        subject = f"{self._parsed.name}.{self._spec.name}"
        self._plan.risks.append(Risk(kind=RiskKind.DETACHES_DATA, subject=subject, text=text))


def _report_orphan(plan: Plan, parsed: ParsedStack, container: docker.Container) -> None:
    """Report a container of the project whose service a deploy would not start."""
    service = container.service
    if not container.state.running:
        plan.notes.append(f"{service} is stopped and not enabled in the files, so it and its data stay in Docker.")
    elif service in parsed.parsed_services:
        plan.problems.append(f"{service} runs, but its profile is not enabled. Set COMPOSE_PROFILES in .env.")
    else:
        plan.problems.append(f"{service} runs, but the files lack it. Run 'docker stop {container.name}'.")


def _check_relative_paths(plan: Plan, parsed: ParsedStack, folder: str) -> None:
    """Report every path that the host and the services share under Docker, and of which they get a copy instead."""
    for path in parsed.relative_paths.values():
        name = path.request.path
        # A service can stay healthy while it fails every write to a database file or to its certificates.
        if path.kind is PathKind.FILE and path.is_guessed:
            remedy = "Add ':ro' to its mount, or if it is written, mount a directory around it."
            plan.problems.append(f"{name} would become read-only. {remedy}")
        elif path.request.is_seed:
            effect = "It becomes the services' own volume, to which a deploy delivers only files that Git has."
            plan.notes.append(_describe_unshared(name, effect, "fills, edits or reads", folder))
        else:
            plan.notes.append(_describe_unshared(name, COPY_EFFECT, "updates", folder))
    # Compose mounts the files of secrets and configs from the host too.
    for name in sorted({source.file for source in parsed.content_sources.values() if source.file}):
        plan.notes.append(_describe_unshared(name, COPY_EFFECT, "updates", folder))


def _describe_unshared(name: str, effect: str, host_action: str, folder: str) -> str:
    remedy = f"If something on the host {host_action} it, mount it by its absolute path {normpath(join(folder, name))}."
    return f"{name} is NO LONGER SHARED with the host. {effect} {remedy}"


def _check_sources(plan: Plan, parsed: ParsedStack, survey: Survey) -> None:
    """Refuse a plan that would give two mounts of one directory different copies of it."""
    host_paths: set[str] = set()
    for spec in parsed.services.values():
        host_paths.update(host_path_of(mount, slot=1) for mount in spec.template.mounts)
    volume_by_source: dict[str, str] = {}
    for copy in sorted(plan.copies):
        other = volume_by_source.setdefault(copy.source, copy.volume)
        if other != copy.volume:
            plan.problems.append(f"{other} and {copy.volume} are one volume under Docker. Give it a name in the files.")
        for path in sorted(host_paths - {""}):
            if survey.resolve(path).is_relative_to(survey.resolve(copy.source)):
                plan.problems.append(f"{path} would not follow the volume {copy.volume}. Mount both in the same way.")


def _check_docker_socket(plan: Plan) -> None:
    """Report the services that ask Docker for containers. A proxy that does so stays healthy, and serves no site."""
    may_be_proxy = any(port.number in HTTP_PORTS for port in plan.ports)
    for container in plan.containers:
        mounts_socket = any(basename(mount.source) == "docker.sock" for mount in container.mounts)
        if not (mounts_socket and container.state.running):
            continue
        cause = f"{container.service} uses Docker's socket, through which it will not find the adopted services."
        if may_be_proxy:
            remedy = f"Replace it in the files with routes, and run 'docker stop {container.name}'."
            plan.problems.append(f"{cause} {remedy}")
        else:
            plan.notes.append(cause)


def _check_neighbours(plan: Plan, stack: str, survey: Survey) -> None:
    """Report the running containers outside the project's services that share its data or its networks."""
    own_ids = {container.id for container in plan.containers}
    own_networks: set[str] = set()
    for container in plan.containers:
        own_networks.update(container.network_settings.networks or ())
    own_networks -= {"host", "none"}

    for other in survey.containers:
        if other.id in own_ids or not other.state.running:
            continue
        if other.project == stack:
            plan.problems.append(f"The one-off container {other.name} is running. Wait for it, or stop it.")
        for network in sorted(own_networks.intersection(other.network_settings.networks or ())):
            plan.notes.append(f"{other.name} and the services will NOT reach each other on Docker's network {network}.")
        for copy in sorted(plan.copies):
            source = survey.resolve(copy.source)
            for mount in other.mounts:
                path = survey.resolve(mount.source)
                if path.is_relative_to(source):
                    plan.problems.append(f"{other.name} also uses {copy.source}. Run 'docker stop {other.name}'.")
                elif mount.source and source.is_relative_to(path):
                    plan.notes.append(f"{other.name} mounts {path}, where it will see only Docker's old data.")


def _format_names(names: Iterable[str]) -> str:
    return format_name_list(list(names), NAMES_SHOWN_MAX)
