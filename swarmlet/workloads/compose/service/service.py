"""Combine all keys of a Compose service into its service spec and task template."""

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.service.balancing import ConnectionLimits
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.service.placement import HOSTNAME, Constraint, NodePreference, Placement
from swarmlet.model.spec import (
    REPLICAS_MAX,
    DependencyCondition,
    ImageHealthCheck,
    Mode,
    RestartCondition,
    RestartPolicy,
    ServiceSpec,
    TaskTemplate,
    own_network,
)
from swarmlet.workloads.compose.forms import as_pairs
from swarmlet.workloads.compose.keys import Fields, key, part, unsupported, warned
from swarmlet.workloads.compose.marks import Node
from swarmlet.workloads.compose.reading import DEFAULT_NETWORK, StackReading
from swarmlet.workloads.compose.scalars import Pair, boolean, integer, one_of, pairs, string
from swarmlet.workloads.compose.service.extension import Extension, RollbackConfig, UpdateConfig
from swarmlet.workloads.compose.service.health import Healthcheck
from swarmlet.workloads.compose.service.ingress import is_proxy_label
from swarmlet.workloads.compose.service.lifecycle import Lifecycle, RestartPolicyFields
from swarmlet.workloads.compose.service.mounts import Mounts, WrittenMount
from swarmlet.workloads.compose.service.network import Networking, WrittenPort
from swarmlet.workloads.compose.service.placement import DeployPlacement, placement_of, platform
from swarmlet.workloads.compose.service.program import Program
from swarmlet.workloads.compose.service.resources import Bounds, DeployResources
from swarmlet.workloads.compose.service.rights import Rights

_JOB = "-job"
_ONCE = RestartPolicy(condition=RestartCondition.NEVER)


def _labels_for_proxies(node: Node, reading: StackReading) -> tuple[Pair, ...]:
    labels = pairs(node)
    if not all(is_proxy_label(pair.name) for pair in labels):
        message = (
            "have no effect here but for those of Traefik and Caddy, write `labels` of the service for its containers"
        )
        reading.warn(node, message)
    return labels


class Deploy(Fields):
    """The keys of a service's `deploy` section."""

    replicas = key(integer(0, REPLICAS_MAX), None)
    written_mode = key(one_of(*Mode, *(f"{mode}{_JOB}" for mode in Mode)), Mode.REPLICATED, name="mode")
    resources = part(DeployResources)
    restart_policy = key(RestartPolicyFields.read, None)
    update_config = key(UpdateConfig.read, None, nullable=True)
    rollback_config = key(RollbackConfig.read, None, nullable=True)
    placement = part(DeployPlacement, nullable=True)
    labels = key(_labels_for_proxies, (), form=as_pairs)
    endpoint_mode = key(one_of("vip", "dnsrr"), "vip")

    @property
    def mode(self) -> Mode:
        """The scheduling mode (replicated or global), without any `-job` suffix."""
        return Mode(self.written_mode.removesuffix(_JOB))

    @property
    def is_job(self) -> bool:
        """Whether the mode is `replicated-job` or `global-job`."""
        return self.written_mode.endswith(_JOB)


class ServiceFields(Program, Lifecycle, Networking, Mounts, Rights, Bounds):
    """All keys of a Compose service."""

    deploy = part(Deploy, nullable=True)
    scale = key(integer(0, REPLICAS_MAX), None)
    platform = key(platform, "")
    healthcheck = part(Healthcheck)
    ours = part(Extension, name="x-swarmlet")
    container_name = key(string, "")
    runtime = warned("has no effect, containers run in each node's own OCI runtime", reader=string)
    isolation = warned("has no effect on Linux")
    attach = warned("has no effect, read output with `swarmlet logs`", reader=boolean)
    develop = warned(
        "has no effect, it is for developing on one machine",
        ".watch .watch[].ignore .watch[].include .watch[].path .watch[].action .watch[].target .watch[].exec "
        ".watch[].initial_sync .watch[].exec.command .watch[].exec.user .watch[].exec.privileged "
        ".watch[].exec.working_dir .watch[].exec.environment",
    )
    provider = unsupported("remove it and run what it would provide as a service", ".type .options")
    models = unsupported("run the model as a service of its own", ".*.endpoint_var .*.model_var")

    def written(self, name: str) -> "WrittenService":
        """Build the parsed service. Raises `ComposeError` if it has neither `image` nor `build`."""
        deploy, extension = self.deploy, self.ours
        if not self.has("image") and not self.has("build"):
            raise self.lack("has no 'image', write 'image: registry.example/name:tag'")
        replicas = self.agreed(ServiceFields.scale, deploy.replicas, "replicas")
        restart = deploy.restart_policy or self.restart
        job = None
        if deploy.is_job or extension.has("job"):
            extension.refuse("on_crash_loop", "a job has retries instead of crash loops, remove this")
            # The leader, not the node, decides whether to retry a job's task.
            job, restart = extension.job.policy(deploy.mode, replicas, restart), _ONCE
        ports = self.published(on_host=self.network is NetworkMode.HOST)
        rollout, mounts = extension.rollout.policy(deploy.update_config, deploy.rollback_config), self.mounts()
        default_replicas = extension.autoscale.replicas_min if extension.autoscale else 1
        spec = extension.built(
            ServiceSpec,
            name=name,
            template=self._template(name, ports, restart or RestartPolicy(), mounts),
            mode=deploy.mode,
            replicas=default_replicas if replicas is None else replicas,
            networks=self._joined(),
            fixed_addresses=self.fixed_addresses,
            links=self.links,
            has_dns_round_robin=deploy.endpoint_mode == "dnsrr",
            allow_from=extension.allow_from if extension.has("allow_from") else None,
            ingress=(),  # filled in later, because it also depends on other services (`compose.ingress`)
            idle_s=extension.scale_to_zero.idle_s if extension.scale_to_zero else 0.0,
            balancing=extension.balance,
            connections=extension.connections.built(ConnectionLimits),
            port_names=self.port_names(),
            rollout=rollout,
            placement=self._placement(mounts, is_single=deploy.mode is Mode.REPLICATED and replicas in (None, 1)),
            job=job,
        )
        # If no task may be unavailable, the user values availability over protection from concurrent writes.
        may_stop = spec.max_unavailable.of(spec.replicas) > 0
        if extension.exclusive or (deploy.update_config is None and spec.keeps_writes and may_stop):
            spec = spec.model_copy(update={"rollout": rollout.stop_first()})
        return WrittenService(self, spec, replicas, ports, extension.node_of("pod"))

    def _placement(self, mounts: Mapping[str, WrittenMount], *, is_single: bool) -> Placement:
        """Build the placement. A single task with a client-relative mount prefers the client's node."""
        placement = placement_of(self.deploy.placement, self.platform, self.ours.placement, self.ours.tolerations)
        client_node = self.reading.given.node
        if (
            not client_node
            or not is_single
            or self.ours.autoscale
            or not any(mount.is_from_here for mount in mounts.values())
        ):
            return placement
        preference = NodePreference(constraint=Constraint(attribute=HOSTNAME, value=client_node))
        return placement.model_copy(update={"preferences": (*placement.preferences, preference)})

    def _joined(self) -> dict[str, tuple[str, ...]]:
        """Return the service's aliases by network, including its `container_name` in each."""
        if self.network_owner[1]:
            return self.aliases  # it uses the networks of the service whose namespace it shares
        stack_network = own_network(self.reading.stack)
        default = (self.reading.networks or {}).get(DEFAULT_NETWORK, stack_network)
        is_explicit = bool(self.networks) or default != stack_network or bool(self.container_name)
        joined: dict[str, tuple[str, ...]] = (self.aliases or {default: ()}) if is_explicit else {}
        if not self.container_name:
            return joined
        return {network: (*aliases, self.container_name) for network, aliases in joined.items()}

    def _template(
        self, name: str, ports: tuple[WrittenPort, ...], restart: RestartPolicy, mounts: Mapping[str, WrittenMount]
    ) -> TaskTemplate:
        extension = self.ours
        check, image_check = None, ImageHealthCheck()
        with self.reading.collecting():
            check, image_check = self.healthcheck.checks(extension.health, extension.node_of("health"))
        limits, reservations = self.resources(self.deploy.resources)
        return self.built(
            TaskTemplate,
            # A built image has the name that Compose would give it.
            image=self.image or f"{self.reading.stack}-{name}".lower(),
            environment=self.all_variables(),
            ports=tuple(port.port for port in ports),
            exposed_ports=self.exposed(),
            mounts=tuple(mount.mount for mount in mounts.values()),
            health_check=check,
            image_health_check=image_check,
            readiness=extension.readiness,
            drain_s=extension.connections.drain_s,
            pod=extension.pod,
            exclusive=extension.exclusive,
            labels={**self.label_file, **self.labels},
            restart=restart.model_copy(update={"on_crash_loop": extension.on_crash_loop}),
            limits=limits,
            reservations=reservations,
            options=self.built(
                ContainerOptions, host_namespaces=self.host_namespaces(), security=self.whole_security()
            ),
            files=self.files({target: mount.node.place.line for target, mount in mounts.items()}),
            proxy_protocol=tuple(sorted(set(extension.proxy_protocol))),
            scraped_ports=tuple(sorted({metric.port for metric in extension.autoscale.metrics}))
            if extension.autoscale
            else (),
        )


class WrittenService(Struct, frozen=True):
    """A parsed service: its spec, plus the keys and YAML nodes that later validation needs."""

    keys: ServiceFields
    spec: ServiceSpec
    """The service spec, without dependencies."""
    replicas: int | None
    """The declared number of replicas, or None if the file does not set it."""
    ports: tuple[WrittenPort, ...]
    pod_node: Node | None

    @property
    def unbuilt(self) -> Node | None:
        """The YAML node of `build` if the service has no `image`, meaning that the user must build it."""
        return None if self.keys.has("image") else self.keys.node_of("build")

    @property
    def restart_node(self) -> Node | None:
        """The YAML node that sets the restart policy, if any."""
        return self.keys.node_of("deploy" if self.keys.deploy.restart_policy else "restart")

    def with_template(self, **changes: object) -> "WrittenService":
        """Return a copy with the given task template fields changed."""
        template = self.spec.template.model_copy(update=changes)
        return replace(self, spec=self.spec.model_copy(update={"template": template}))

    def depending(self, depends_on: dict[str, DependencyCondition], is_awaited: bool) -> ServiceSpec:
        """Return the service spec with its dependencies added.

        `is_awaited` means that other services wait for this one to complete. It is then not restarted, unless it sets a
        restart policy.
        """
        service = self.with_template(restart=_ONCE) if is_awaited and self.restart_node is None else self
        kept = {name: dependency for name, dependency in self.keys.depends_on.items() if name in depends_on}
        dependencies = {
            "depends_on": depends_on,
            "optional_dependencies": tuple(
                sorted(name for name, dependency in kept.items() if not dependency.required)
            ),
            "restarts_with": tuple(sorted(name for name, dependency in kept.items() if dependency.restart)),
        }
        return service.spec.model_copy(update=dependencies)
