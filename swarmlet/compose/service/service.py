"""Combine all keys of a Compose service into its service spec and task template."""

import re

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import ComposeMapping, ignored_key, key, nested_key, unsupported_key
from swarmlet.compose.normalization import assignments_to_mapping
from swarmlet.compose.parse_context import DEFAULT_NETWORK, ParseContext, compose_error_at
from swarmlet.compose.scalars import NameValuePair, boolean, integer, name_value_pairs, one_of, string
from swarmlet.compose.service.extension import RollbackConfig, SwarmletExtensionFields, UpdateConfig
from swarmlet.compose.service.health import HealthcheckFields
from swarmlet.compose.service.ingress import is_proxy_label
from swarmlet.compose.service.lifecycle import LifecycleFields, RestartPolicyFields
from swarmlet.compose.service.mounts import MountFields
from swarmlet.compose.service.network import NetworkingFields, ParsedPort
from swarmlet.compose.service.placement import DeployPlacementFields, build_placement, platform
from swarmlet.compose.service.privileges import PrivilegeFields
from swarmlet.compose.service.program import ImageAndCommandFields
from swarmlet.compose.service.relative_paths import RelativePaths, ResolvedMounts
from swarmlet.compose.service.resources import DeployResourceFields, ServiceResourceFields
from swarmlet.compose.yaml_nodes import Node
from swarmlet.errors import quote_for_message
from swarmlet.model.frozen import FieldOf
from swarmlet.model.service.balancing import ConnectionLimits
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import (
    REPLICAS_MAX,
    DependencyCondition,
    ImageHealthCheck,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskTemplate,
    default_network_name,
)
from swarmlet.model.warnings import WarningKind

_JOB_SUFFIX = "-job"
_ORDINARY_RUNTIME = re.compile(r"runc|crun|youki|nvidia|amd|habana|io\.containerd\.(runc|wasm\w+)\.v[0-9]")
"""Matches the runtimes that are no sandbox, and those for WebAssembly, whose images would not start without them."""
_NEVER_RESTART = RestartPolicy(condition=RestartCondition.NEVER)


def _check_runtime(node: Node) -> None:
    """Reject an OCI runtime that may be a sandbox, such as gVisor or Kata Containers."""
    if not _ORDINARY_RUNTIME.fullmatch(string(node)):
        problem = f"{quote_for_message(string(node))} is not supported by swarmlet (yet), and may be a sandbox"
        raise compose_error_at(node, f"{problem}: remove it to run the service in an ordinary container")


def _read_deploy_labels(node: Node, context: ParseContext) -> tuple[NameValuePair, ...]:
    """Parse `deploy.labels`, warning about all labels that do not configure a reverse proxy."""
    labels = name_value_pairs(node)
    if not all(is_proxy_label(pair.name) for pair in labels):
        message = "have no effect here except for Traefik labels, write the service's `labels` to label its containers"
        context.warn(WarningKind.DEPLOY_LABELS, node, message)
    return labels


class DeployFields(ComposeMapping):
    """The keys of a service's `deploy` section."""

    replicas = key(integer(0, REPLICAS_MAX), None)
    """The number of tasks. Default: 1."""
    written_mode = key(
        one_of(*ServiceMode, *(f"{mode}{_JOB_SUFFIX}" for mode in ServiceMode)),
        ServiceMode.REPLICATED,
        name="mode",
        empty=EmptyRule.OPTIONAL,
    )
    """`replicated` (the default), `global` (one task per node), or the [job](../guides/jobs.md) modes `replicated-job`
    and `global-job`.
    """
    resources = nested_key(DeployResourceFields, empty=EmptyRule.COLLECTION)
    """Resource limits and reservations per task."""
    restart_policy = key(RestartPolicyFields.read, None, empty=EmptyRule.COLLECTION)
    """When to restart a task. Overrides `restart`."""
    update_config = key(UpdateConfig.read, None, nullable=True, empty=EmptyRule.COLLECTION)
    """Without this section, updates are start-first (stop-first for writers of a volume or host path), replace a third
    at a time, and roll back on failure.
    """
    rollback_config = key(RollbackConfig.read, None, nullable=True, empty=EmptyRule.COLLECTION)
    """Settings for rollbacks. Default: the same as for updates."""
    placement = nested_key(DeployPlacementFields, nullable=True, empty=EmptyRule.COLLECTION)
    """Where tasks may run. A change creates no revision, but [moves
    tasks](../guides/scheduling.md#change-placement-rules) that break the constraints.
    """
    labels = key(_read_deploy_labels, (), normalize=assignments_to_mapping, empty=EmptyRule.ABSENT)
    """Only [Traefik labels](../guides/ingress.md#labels-for-traefik) work. Others are ignored, with a warning."""
    endpoint_mode = key(one_of("vip", "dnsrr"), "vip", empty=EmptyRule.ABSENT)
    """`vip` (the default), or `dnsrr`, which resolves the service's name to its task IPs, like `tasks.NAME`."""

    @property
    def mode(self) -> ServiceMode:
        """The scheduling mode (replicated or global), without any `-job` suffix."""
        return ServiceMode(self.written_mode.removesuffix(_JOB_SUFFIX))

    @property
    def is_job(self) -> bool:
        """Whether the mode is `replicated-job` or `global-job`."""
        return self.written_mode.endswith(_JOB_SUFFIX)


class ServiceFields(
    ImageAndCommandFields, LifecycleFields, NetworkingFields, MountFields, PrivilegeFields, ServiceResourceFields
):
    """All keys of a Compose service."""

    deploy = nested_key(DeployFields, nullable=True, empty=EmptyRule.COLLECTION)
    """Replicas, resources, placement and update settings."""
    scale = key(integer(0, REPLICAS_MAX), None)
    """The same as `deploy.replicas`. Set only one of the two."""
    platform = key(platform, "", empty=EmptyRule.ABSENT)
    """Run only on nodes of this platform, such as `linux/arm64`."""
    healthcheck = nested_key(HealthcheckFields, empty=EmptyRule.COLLECTION)
    """Only healthy tasks get connections. While there is none, [connections by name](../guides/service-discovery.md) go
    to starting tasks.
    """
    extension = nested_key(SwarmletExtensionFields, name="x-swarmlet", empty=EmptyRule.COLLECTION)
    """Swarmlet's extensions to Compose."""
    container_name = key(string, "", empty=EmptyRule.ABSENT)
    """An additional DNS name. Containers are named after their tasks."""
    runtime = ignored_key("has no effect, containers run in each node's own OCI runtime", reader=_check_runtime)
    isolation = ignored_key("has no effect on Linux")
    attach = ignored_key("has no effect, read output with `swarmlet logs`", reader=boolean)
    develop = ignored_key(
        "has no effect, it is for developing on one machine",
        # The nested keys that it may have, separated by spaces.
        ".watch .watch[].ignore .watch[].include .watch[].path .watch[].action .watch[].target .watch[].exec "
        ".watch[].initial_sync .watch[].exec.command .watch[].exec.user .watch[].exec.privileged "
        ".watch[].exec.working_dir .watch[].exec.environment",
    )
    provider = unsupported_key("remove it and run what it would provide as a service", ".type .options")
    models = unsupported_key("run the model as a service of its own", ".*.endpoint_var .*.model_var")

    def to_parsed_service(self, name: str, relative_paths: RelativePaths | None) -> "ParsedService":
        """Build the parsed service. Raises `ComposeError` if it has neither `image` nor `build`.

        `relative_paths` is None for a service whose profiles are inactive, since its files are not needed.
        """
        deploy = self.deploy
        extension = self.extension
        if not self.has_key("image") and not self.has_key("build"):
            raise self.missing_key_error("has no 'image', write 'image: registry.example/name:tag'")
        replicas = self.reconcile_with_deploy_key(ServiceFields.scale, deploy.replicas, "replicas")
        restart = deploy.restart_policy or self.restart
        job = None
        if deploy.is_job or extension.has_key("job"):
            # Reject the key `on_crash_loop`, if the service has it.
            extension.report_error("on_crash_loop", "a job has retries instead of crash loops, remove this")
            job = extension.job.policy(replicas, restart)
            # The cluster's leader retries a job's failed task, so the node must not restart it.
            restart = _NEVER_RESTART

        ports = self.to_published_ports(on_host=self.network is NetworkMode.HOST)
        rollout = extension.rollout.policy(deploy.update_config, deploy.rollback_config)
        mounts = self.mounts_by_target()
        resolved = relative_paths.resolve(name, mounts) if relative_paths else ResolvedMounts(mounts, [])
        default_replicas = extension.autoscale.replicas_min if extension.autoscale else 1
        spec = extension.build_model(
            ServiceSpec,
            name=name,
            template=self._build_task_template(name, ports, restart or RestartPolicy(), resolved),
            mode=deploy.mode,
            replicas=default_replicas if replicas is None else replicas,
            networks=self._aliases_by_network(),
            fixed_addresses=self.fixed_addresses,
            links=self.links,
            has_dns_round_robin=deploy.endpoint_mode == "dnsrr",
            allow_from=extension.allow_from if extension.has_key("allow_from") else None,
            ingress=(),  # filled in later, because it also depends on other services (`compose.ingress`)
            idle_s=extension.scale_to_zero.idle_s if extension.scale_to_zero else 0.0,
            replace_after_s=extension.replace_after_s,
            balancing=extension.balance,
            connections=extension.connections.build_model(ConnectionLimits),
            port_names=self.port_names(),
            host_mode_ports=tuple(port.port for port in ports if port.is_host_mode),
            rollout=rollout,
            placement=build_placement(deploy.placement, self.platform, extension.placement, extension.tolerations),
            job=job,
            pull_refresh_s=self.to_pull_refresh_s(),
            volume_options={mount.mount.source: mount.options for mount in mounts.values() if mount.options},
        )

        # Stop the old task before starting the new one if the service is exclusive, or by default if both would write
        # the same data. `max_unavailable: 0` overrides that default, since it puts availability first.
        may_stop = spec.max_unavailable.count_for(spec.replicas) > 0
        if extension.exclusive or (deploy.update_config is None and spec.has_overlapping_writes and may_stop):
            spec = spec.model_copy(update={"rollout": rollout.with_stop_first_order()})
        return ParsedService(self, spec, replicas, ports, extension.node_for_key("pod"))

    def _aliases_by_network(self) -> dict[str, tuple[str, ...]]:
        """Return the service's aliases by network, including its `container_name` in each."""
        _, namespace_owner = self.network_namespace_owner
        if namespace_owner:
            return self.aliases  # with `network_mode: service:…`, the other service's networks apply
        stack_network = default_network_name(self.parse_context.stack)
        default = (self.parse_context.networks or {}).get(DEFAULT_NETWORK, stack_network)
        # An empty result stands for the stack's default network without aliases. Anything else must be spelled out.
        is_explicit = bool(self.networks) or default != stack_network or bool(self.container_name)
        if not is_explicit:
            return {}
        joined: dict[str, tuple[str, ...]] = self.aliases or {default: ()}
        if not self.container_name:
            return joined
        return {network: (*aliases, self.container_name) for network, aliases in joined.items()}

    def _build_task_template(
        self, name: str, ports: tuple[ParsedPort, ...], restart: RestartPolicy, resolved: ResolvedMounts
    ) -> TaskTemplate:
        """Build the template from which the service's containers are created."""
        extension = self.extension
        mounts = self.mounts_by_target() | resolved.mounts
        line_by_target = {target: mount.node.place.line for target, mount in mounts.items()}
        check = None
        image_check = ImageHealthCheck()
        with self.parse_context.collect_errors():
            check, image_check = self.healthcheck.to_health_checks(extension.health, extension.node_for_key("health"))
        limits, reservations = self.limits_and_reservations(self.deploy.resources)
        metrics = extension.autoscale.metrics if extension.autoscale else ()
        scraped_ports = {metric.port for metric in metrics}

        return self.build_model(
            TaskTemplate,
            pull_policy=self.to_pull_policy(),
            # Without `image`, use Compose's default name for a built image, by which other services may refer to it.
            # `compose.stack` later replaces it with the image's name in the cluster's registry.
            image=self.image or f"{self.parse_context.stack}-{name}".lower(),
            environment=self.resolve_environment(),
            ports=tuple(port.port for port in ports),
            exposed_ports=self.to_exposed_ports(),
            mounts=tuple(mount.mount for mount in resolved.mounts.values()),
            health_check=check,
            image_health_check=image_check,
            readiness=extension.readiness,
            drain_s=extension.connections.drain_s,
            pod=extension.pod,
            exclusive=extension.exclusive,
            lease_s=extension.lease_s,
            labels={**self.label_file, **self.labels},
            restart=restart.model_copy(update={"on_crash_loop": extension.on_crash_loop}),
            limits=limits,
            reservations=reservations,
            options=self.build_model(
                ContainerOptions, host_namespaces=self.host_namespaces(), security=self.security_options()
            ),
            files=(*self.file_mounts(line_by_target), *resolved.files),
            proxy_protocol=tuple(sorted(set(extension.proxy_protocol))),
            scraped_ports=tuple(sorted(scraped_ports)),
        )


class ParsedService(Struct, frozen=True):
    """A parsed service: its spec, plus the keys and YAML nodes that later validation needs."""

    fields: ServiceFields
    """The service's parsed Compose keys."""
    spec: ServiceSpec
    """The service spec, without dependencies."""
    replicas: int | None
    """The declared number of replicas, or None if the file does not set it."""
    ports: tuple[ParsedPort, ...]
    pod_node: Node | None
    """The YAML node that puts the service into a pod, for error messages."""

    @property
    def restart_policy_node(self) -> Node | None:
        """The YAML node that sets the restart policy, if any."""
        return self.fields.node_for_key("deploy" if self.fields.deploy.restart_policy else "restart")

    def with_template(self, **changes: FieldOf[TaskTemplate]) -> "ParsedService":
        """Return a copy with the given task template fields changed."""
        template = self.spec.template.model_copy(update=changes)
        return replace(self, spec=self.spec.model_copy(update={"template": template}))

    def spec_with_dependencies(self, depends_on: dict[str, DependencyCondition], is_awaited: bool) -> ServiceSpec:
        """Return the service spec with its dependencies added.

        `is_awaited` means that other services wait for this one to complete. It is then not restarted, unless it sets a
        restart policy.
        """
        service = (
            self.with_template(restart=_NEVER_RESTART) if is_awaited and self.restart_policy_node is None else self
        )
        optional_dependencies = []
        restarts_with = []
        for name, dependency in self.fields.depends_on.items():
            if name not in depends_on:
                continue  # it is declared, but not deployed
            if not dependency.required:
                optional_dependencies.append(name)
            if dependency.restart:
                restarts_with.append(name)
        dependencies = {
            "depends_on": depends_on,
            "optional_dependencies": tuple(sorted(optional_dependencies)),
            "restarts_with": tuple(sorted(restarts_with)),
        }
        return service.spec.model_copy(update=dependencies)
