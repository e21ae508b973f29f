"""All that a diagnosis knows: what is declared, what is gossiped, and what the nodes answered.

No value of a secret, a config or the environment is part of it, and no command.
"""

from functools import cached_property
from typing import Self

from pydantic import Field

from swarmlet.model.evidence import DiskSpace, NodePressure, TaskSnapshot
from swarmlet.model.frozen import Frozen
from swarmlet.model.objects import Desired, Task
from swarmlet.model.observed import TaskStatus
from swarmlet.model.service.callers import Caller
from swarmlet.model.spec import CommandProbe, TaskTemplate

ENGINE_DOWN = "nothing can be started"
"""In the problem that `node.engine_watch` reports."""


class TemplateFacts(Frozen):
    image: str = ""
    variables: tuple[str, ...] = ()
    """The names of those that are not empty."""
    secrets: tuple[str, ...] = ()
    configs: tuple[str, ...] = ()
    """Both by their paths in the container."""
    read_only_paths: tuple[str, ...] = ()
    probed_port: int | None = None
    start_period_s: float = 0.0
    stop_grace_s: float = 0.0

    @classmethod
    def of(cls, template: TaskTemplate) -> Self:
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
            probed_port=ports[0] if ports else None,
            start_period_s=check.start_period_s if check else 0.0,
            stop_grace_s=template.stop_grace_period_s,
        )


class TaskFacts(Frozen):
    id: str
    node: str
    """The name of one of `DiagnosisFacts.hosts`."""
    revision: str
    is_wanted: bool = True
    is_of_failed_attempt: bool = False
    """It belongs to the revision that was just rolled back, or to a job's last run, which has not succeeded."""
    template: TemplateFacts = TemplateFacts()
    status: TaskStatus | None = None
    now: TaskSnapshot | None = None
    """None where its node was not asked about it, or did not answer."""
    deaths: tuple[TaskSnapshot, ...] = ()
    """Newest first."""

    @classmethod
    def of(cls, task: Task, node: str, status: TaskStatus | None, *, is_of_failed_attempt: bool = False) -> Self:
        return cls(
            id=task.id,
            node=node,
            revision=task.revision,
            is_wanted=task.desired is Desired.RUN,
            is_of_failed_attempt=is_of_failed_attempt,
            template=TemplateFacts.of(task.template),
            status=status,
        )

    @property
    def is_ready(self) -> bool:
        return self.status is not None and self.status.ready


class BaselineFacts(Frozen):
    """Of the moment when a revision became healthy."""

    number: int
    nodes: tuple[str, ...] = ()
    policy_changes: tuple[str, ...] = ()
    """From then until now."""


class RevisionFacts(Frozen):
    number: int
    revision: str
    begun_at: float
    was_healthy: bool = False
    healthy_before: int | None = None
    """The number of the last healthy revision before it."""
    changes: tuple[str, ...] = ()
    """Since that one."""
    baselines: tuple[BaselineFacts, ...] = ()
    """Its own, then that of the last healthy revision before it, where they are on record."""


class ServiceFacts(Frozen):
    id: str
    revision: str = ""
    replicas: int | None = None
    """None for a global service, a job, and a service that sleeps."""
    is_job: bool = False
    address: str = ""
    networks: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """With its aliases."""
    is_isolated: bool = False
    allow_from: tuple[Caller, ...] | None = None
    node_ports: tuple[int, ...] = ()
    """The ports of nodes that it may call, though no service publishes them."""
    depends_on: tuple[str, ...] = ()
    problem: str = ""
    """In the leader's words."""
    is_unplaceable: bool = False
    waits_for_data: bool = False
    """A replica cannot be placed on the node that has its data."""
    per_node: dict[str, str] = Field(default_factory=dict)
    closed_ports: tuple[str, ...] = ()
    failure: str = ""
    """Why its last rollout was rolled back a short while ago, or why its last run failed."""
    revisions: tuple[RevisionFacts, ...] = ()
    """Newest first."""
    tasks: tuple[TaskFacts, ...] = ()

    @property
    def stack(self) -> str:
        return self.id.partition(".")[0]

    @property
    def name(self) -> str:
        return self.id.partition(".")[2].lower()


class HostFacts(Frozen):
    name: str
    address: str = ""
    architecture: str = ""
    is_alive: bool = True
    changed_at: float = 0.0
    """When it last came up or went down."""
    problems: tuple[str, ...] = ()
    clock_ahead_s: float = 0.0
    """Of the median of the voters that answered."""
    pressure: NodePressure = NodePressure()
    disk: DiskSpace | None = None


class DiagnosisScope(Frozen):
    """What was asked about. The facts hold more, since a cause may lie elsewhere."""

    services: tuple[str, ...] = ()
    tasks: tuple[str, ...] | None = None
    """None: all tasks of those services."""
    hosts: tuple[str, ...] = ()


class DiagnosisFacts(Frozen):
    at: float
    scope: DiagnosisScope = DiagnosisScope()
    services: dict[str, ServiceFacts] = Field(default_factory=dict)
    hosts: dict[str, HostFacts] = Field(default_factory=dict)
    published_ports: tuple[int, ...] = ()
    missing: tuple[str, ...] = ()
    """What could not be found out, and why."""

    @cached_property
    def by_name(self) -> dict[str, list[ServiceFacts]]:
        """The services that a name or an address may mean, to one caller or another."""
        found: dict[str, list[ServiceFacts]] = {}
        for each in self.services.values():
            aliases = (alias.lower() for names in each.networks.values() for alias in names)
            addresses = (task.status.address for task in each.tasks if task.status)
            for name in {each.name, f"{each.name}.{each.stack}", each.address, *aliases, *addresses} - {""}:
                found.setdefault(name, []).append(each)
        return found
