"""The input of a diagnosis: desired state, gossiped state and the evidence collected from nodes.

It contains no command, and no value of a secret, a config or an environment variable.
"""

from functools import cached_property
from typing import Self

from pydantic import Field

from swarmlet.features.diagnosis.core.hypotheses import RootCause
from swarmlet.model.evidence import DiskSpace, NodePressure, OutputLine, PortOutcomes, RequestOutcomes, TaskSnapshot
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import TaskStatus
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.spec import CommandProbe, TaskTemplate


class TemplateFacts(FrozenModel):
    """The non-secret parts of a task template that diagnosis uses."""

    image: str = ""
    variables: tuple[str, ...] = ()
    """The names of the non-empty environment variables."""
    secrets: tuple[str, ...] = ()
    configs: tuple[str, ...] = ()
    """Configs and secrets are listed by their paths in the container."""
    read_only_paths: tuple[str, ...] = ()
    read_only_directories: tuple[str, ...] = ()
    """The `configs` that are directories of the Compose project."""
    writable_paths: tuple[str, ...] = ()
    added_capabilities: tuple[str, ...] = ()
    probed_port: int | None = None
    """The port of the health or readiness probe. Without a probe, the service's first TCP port."""
    has_probe: bool = True
    """False if the service declares no probe. The node then only checks that `probed_port` accepts connections."""
    start_period_s: float = 0.0
    stop_grace_s: float = 0.0

    @classmethod
    def from_template(cls, template: TaskTemplate) -> Self:
        """Extract the facts for diagnosis from a task template."""
        check = template.health_check or template.readiness
        if check is None:
            ports = (*(port.target for port in template.ports if port.protocol == "tcp"), *template.ingress_ports)
        else:
            ports = () if isinstance(check.probe, CommandProbe) else (check.probe.port,)
        read_only = tuple(mount.target for mount in template.mounts if mount.read_only)
        return cls(
            image=template.image,
            variables=tuple(name for name, value in template.environment.items() if value),
            secrets=tuple(file.target for file in template.files if file.secret),
            configs=tuple(file.target for file in template.files if not file.secret),
            read_only_paths=("/", *read_only) if template.read_only else read_only,
            read_only_directories=tuple(file.target for file in template.files if file.is_directory),
            writable_paths=tuple(mount.target for mount in template.mounts if not mount.read_only),
            added_capabilities=template.cap_add,
            probed_port=ports[0] if ports else None,
            has_probe=check is not None,
            start_period_s=check.start_period_s if check else 0.0,
            stop_grace_s=template.stop_grace_period_s,
        )


class TaskFacts(FrozenModel):
    """A task's status, current snapshot and crash records, as input for diagnosis."""

    id: str
    node: str
    """The node's name, which is a key of `DiagnosisFacts.hosts`."""
    revision: str
    is_desired: bool = True
    """Whether the task should be running. False once it has been replaced or stopped."""
    is_of_failed_attempt: bool = False
    """Whether it belongs to a revision that was just rolled back, or to a job's unsuccessful last run."""
    template: TemplateFacts = TemplateFacts()
    status: TaskStatus | None = None
    now: TaskSnapshot | None = None
    """The current snapshot. None if the node was not queried or did not respond."""
    crashes: tuple[TaskSnapshot, ...] = ()
    """The crash records, newest first."""

    @classmethod
    def from_task(cls, task: Task, node: str, status: TaskStatus | None, *, is_of_failed_attempt: bool = False) -> Self:
        """Build the facts for a task, without snapshots."""
        return cls(
            id=task.id,
            node=node,
            revision=task.revision,
            is_desired=task.desired is DesiredTaskState.RUN,
            is_of_failed_attempt=is_of_failed_attempt,
            template=TemplateFacts.from_template(task.template),
            status=status,
        )

    @property
    def is_ready(self) -> bool:
        """Whether the task reports that it is ready."""
        return self.status is not None and self.status.ready


class BaselineFacts(FrozenModel):
    """The nodes and security policy under which a revision became healthy."""

    number: int
    nodes: tuple[str, ...] = ()
    policy_changes: tuple[str, ...] = ()
    """Changes to the security policy since then."""


class RevisionFacts(FrozenModel):
    """A service revision's health history and its changes since the last healthy revision."""

    number: int
    revision: str
    """The hash that identifies the revision's spec."""
    started_at: float
    was_healthy: bool = False
    healthy_before: int | None = None
    """The number of the last healthy revision before this revision."""
    changes: tuple[str, ...] = ()
    """The changes since that healthy revision."""
    baselines: tuple[BaselineFacts, ...] = ()
    """The conditions under which this revision and the last healthy revision became healthy, if recorded."""


class VolumeFaultFacts(FrozenModel):
    """A fault or an operation of a volume that keeps its services from working."""

    volume: str
    cause: RootCause
    summary: str
    advice: str


class ServiceFacts(FrozenModel):
    """A service's configuration, problems, revisions and tasks, as input for diagnosis."""

    id: str
    revision: str = ""
    replicas: int | None = None
    """None for a global service, a job, and a service that is scaled to zero while idle."""
    is_job: bool = False
    is_stopped: bool = False
    has_routes: bool = False
    requests: RequestOutcomes = RequestOutcomes()
    """The latest requests through the ingress of all nodes."""
    published_ports: tuple[int, ...] = ()
    ports: tuple[PortOutcomes, ...] = ()
    """The connections through the proxies of all nodes, by port."""
    address: str = ""
    networks: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """The service's aliases in each of its networks."""
    is_isolated: bool = False
    allow_from: tuple[AllowedSource, ...] | None = None
    node_ports: tuple[int, ...] = ()
    """Unpublished node ports that the service may connect to."""
    depends_on: tuple[str, ...] = ()
    awaited: tuple[str, ...] = ()
    """The services in `depends_on` that the service is still waiting for."""
    problem: str = ""
    """The problem that the leader reports for the service."""
    is_unplaceable: bool = False
    waits_for_data: bool = False
    """A replica cannot be placed on the node that has its data."""
    volume_faults: tuple[VolumeFaultFacts, ...] = ()
    per_node: dict[str, str] = Field(default_factory=dict)
    """By node name: why that node cannot run the service's tasks."""
    closed_ports: tuple[str, ...] = ()
    """Messages about the published ports on which a node cannot listen."""
    failure: str = ""
    """Why the last rollout was recently rolled back, or why the last job run failed."""
    missed_run: str = ""
    """The description of a job's last scheduled run, if that was missed and none has started since."""
    revisions: tuple[RevisionFacts, ...] = ()
    """Newest first."""
    tasks: tuple[TaskFacts, ...] = ()
    is_in_last_deploy: bool = False
    healthy_lines: tuple[str, ...] = ()
    """Sample log lines from the last earlier deployment that was healthy, which show the normal output."""
    archived_lines: tuple[OutputLine, ...] = ()
    """The service's latest lines in the log archive, including the lines of replaced tasks."""

    @property
    def known_callees(self) -> set[str]:
        """The services that it depends on, or whose names its tasks have looked up."""
        callees = set(self.depends_on)
        for task in self.tasks:
            if live_snapshot := task.now:
                callees.update(lookup.service for lookup in live_snapshot.lookups)
        return callees

    @property
    def stack(self) -> str:
        """The name of the service's stack."""
        return self.id.partition(".")[0]

    @property
    def name(self) -> str:
        """The service's name without its stack, in lower case."""
        return self.id.partition(".")[2].lower()


class HostFacts(FrozenModel):
    """A node's liveness, problems and resource usage, as input for diagnosis."""

    name: str
    address: str = ""
    is_alive: bool = True
    changed_at: float = 0.0
    """When it last came up or went down."""
    problems: tuple[str, ...] = ()
    engine_problem: str = ""
    """The problem that reports that the container engine is down, if any."""
    firewall_problems: tuple[str, ...] = ()
    """The problems that report a host firewall which drops the tasks' packets."""
    clock_ahead_s: float = 0.0
    """How far the node's clock is ahead of the median clock of the responding Raft voters."""
    pressure: NodePressure = NodePressure()
    disk: DiskSpace | None = None


class DiagnosisScope(FrozenModel):
    """The services, tasks and nodes to diagnose. The facts cover more, since a cause may lie elsewhere."""

    services: tuple[str, ...] = ()
    tasks: tuple[str, ...] | None = None
    """None selects all tasks of those services."""
    hosts: tuple[str, ...] = ()


class DiagnosisFacts(FrozenModel):
    """The complete input of a diagnosis."""

    at: float
    scope: DiagnosisScope = DiagnosisScope()
    services: dict[str, ServiceFacts] = Field(default_factory=dict)
    hosts: dict[str, HostFacts] = Field(default_factory=dict)
    published_ports: tuple[int, ...] = ()
    missing: tuple[str, ...] = ()
    """Information that could not be collected, with the reason."""

    @cached_property
    def services_by_name(self) -> dict[str, list[ServiceFacts]]:
        """The services that each name, alias or address may refer to, for any caller."""
        index: dict[str, list[ServiceFacts]] = {}
        for service in self.services.values():
            names = {service.name, f"{service.name}.{service.stack}", service.address}
            for aliases in service.networks.values():
                names.update(map(str.lower, aliases))
            names.update(task.status.address for task in service.tasks if task.status)
            for name in names - {""}:
                index.setdefault(name, []).append(service)
        return index
