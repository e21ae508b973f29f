"""One service of a Compose file: all of its keys, and the template and number of tasks that they make together."""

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
    found = pairs(node)
    if not all(is_proxy_label(pair.name) for pair in found):
        message = (
            "have no effect here but for those of Traefik and Caddy, write `labels` of the service for its containers"
        )
        reading.warn(node, message)
    return found


class Deploy(Fields):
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
        return Mode(self.written_mode.removesuffix(_JOB))

    @property
    def is_job(self) -> bool:
        return self.written_mode.endswith(_JOB)


class ServiceFields(Program, Lifecycle, Networking, Mounts, Rights, Bounds):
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
        """Raises `ComposeError` where it has no image."""
        deploy, ours = self.deploy, self.ours
        if not self.has("image") and not self.has("build"):
            raise self.lack("has no 'image', write 'image: registry.example/name:tag'")
        replicas = self.agreed(ServiceFields.scale, deploy.replicas, "replicas")
        restart = deploy.restart_policy or self.restart
        job = None
        if deploy.is_job or ours.has("job"):
            ours.refuse("on_crash_loop", "a job has retries instead of crash loops, remove this")
            # Who decides over another try is the leader.
            job, restart = ours.job.policy(deploy.mode, replicas, restart), _ONCE
        ports = self.published(on_host=self.network is NetworkMode.HOST)
        rollout, mounts = ours.rollout.policy(deploy.update_config, deploy.rollback_config), self.mounts()
        unsaid = ours.autoscale.replicas_min if ours.autoscale else 1
        spec = ours.built(
            ServiceSpec,
            name=name,
            template=self._template(name, ports, restart or RestartPolicy(), mounts),
            mode=deploy.mode,
            replicas=unsaid if replicas is None else replicas,
            networks=self._joined(),
            fixed_addresses=self.fixed_addresses,
            links=self.links,
            has_dns_round_robin=deploy.endpoint_mode == "dnsrr",
            allow_from=ours.allow_from if ours.has("allow_from") else None,
            ingress=(),  # it follows from other services, too (`compose.ingress`)
            idle_s=ours.scale_to_zero.idle_s if ours.scale_to_zero else 0.0,
            balancing=ours.balance,
            connections=ours.connections.built(ConnectionLimits),
            port_names=self.port_names(),
            rollout=rollout,
            placement=self._placement(mounts, is_single=deploy.mode is Mode.REPLICATED and replicas in (None, 1)),
            job=job,
        )
        # Where none may stop, somebody wants that more than he fears for his files.
        may_stop = spec.max_unavailable.of(spec.replicas) > 0
        if ours.exclusive or (deploy.update_config is None and spec.keeps_writes and may_stop):
            spec = spec.model_copy(update={"rollout": rollout.stop_first()})
        return WrittenService(self, spec, replicas, ports, ours.node_of("pod"))

    def _placement(self, mounts: Mapping[str, WrittenMount], *, is_single: bool) -> Placement:
        """What a single task mounts from the deployer's folder is best looked for there. More tasks are spread."""
        found = placement_of(self.deploy.placement, self.platform, self.ours.placement, self.ours.tolerations)
        here = self.reading.given.node
        if not here or not is_single or self.ours.autoscale or not any(each.is_from_here for each in mounts.values()):
            return found
        wish = NodePreference(constraint=Constraint(attribute=HOSTNAME, value=here))
        return found.model_copy(update={"preferences": (*found.preferences, wish)})

    def _joined(self) -> dict[str, tuple[str, ...]]:
        """Its networks, in all of which it also has the name that its container would have in Compose."""
        if self.network_owner[1]:
            return self.aliases  # it has those of the other one
        own = own_network(self.reading.stack)
        default = (self.reading.networks or {}).get(DEFAULT_NETWORK, own)
        is_said = bool(self.networks) or default != own or bool(self.container_name)
        joined: dict[str, tuple[str, ...]] = (self.aliases or {default: ()}) if is_said else {}
        if not self.container_name:
            return joined
        return {network: (*aliases, self.container_name) for network, aliases in joined.items()}

    def _template(
        self, name: str, ports: tuple[WrittenPort, ...], restart: RestartPolicy, mounts: Mapping[str, WrittenMount]
    ) -> TaskTemplate:
        ours = self.ours
        check, of_image = None, ImageHealthCheck()
        with self.reading.collecting():
            check, of_image = self.healthcheck.checks(ours.health, ours.node_of("health"))
        limits, reservations = self.resources(self.deploy.resources)
        return self.built(
            TaskTemplate,
            # One that is built has the name that Compose would give it.
            image=self.image or f"{self.reading.stack}-{name}".lower(),
            environment=self.all_variables(),
            ports=tuple(written.port for written in ports),
            exposed_ports=self.exposed(),
            mounts=tuple(written.mount for written in mounts.values()),
            health_check=check,
            image_health_check=of_image,
            readiness=ours.readiness,
            drain_s=ours.connections.drain_s,
            pod=ours.pod,
            exclusive=ours.exclusive,
            labels={**self.label_file, **self.labels},
            restart=restart.model_copy(update={"on_crash_loop": ours.on_crash_loop}),
            limits=limits,
            reservations=reservations,
            options=self.built(
                ContainerOptions, host_namespaces=self.host_namespaces(), security=self.whole_security()
            ),
            files=self.files({target: written.node.place.line for target, written in mounts.items()}),
            proxy_protocol=tuple(sorted(set(ours.proxy_protocol))),
            scraped_ports=tuple(sorted({metric.port for metric in ours.autoscale.metrics})) if ours.autoscale else (),
        )


class WrittenService(Struct, frozen=True):
    """A service as declared, with its keys and nodes for what has to fit together, or beside other services."""

    keys: ServiceFields
    spec: ServiceSpec
    """Without its dependencies."""
    replicas: int | None
    """None: nothing says how many."""
    ports: tuple[WrittenPort, ...]
    pod_node: Node | None

    @property
    def unbuilt(self) -> Node | None:
        """Its `build`, where no image is named: somebody has to have built it."""
        return None if self.keys.has("image") else self.keys.node_of("build")

    @property
    def restart_node(self) -> Node | None:
        """Where it is written when its tasks are restarted."""
        return self.keys.node_of("deploy" if self.keys.deploy.restart_policy else "restart")

    def with_template(self, **changes: object) -> "WrittenService":
        template = self.spec.template.model_copy(update=changes)
        return replace(self, spec=self.spec.model_copy(update={"template": template}))

    def depending(self, depends_on: dict[str, DependencyCondition], is_awaited: bool) -> ServiceSpec:
        """`is_awaited`: others wait for its end, which comes at the first one unless it is written otherwise."""
        itself = self.with_template(restart=_ONCE) if is_awaited and self.restart_node is None else self
        kept = {name: each for name, each in self.keys.depends_on.items() if name in depends_on}
        dependencies = {
            "depends_on": depends_on,
            "optional_dependencies": tuple(sorted(name for name, each in kept.items() if not each.required)),
            "restarts_with": tuple(sorted(name for name, each in kept.items() if each.restart)),
        }
        return itself.spec.model_copy(update=dependencies)
