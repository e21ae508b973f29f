"""A table that says, for each field of a service spec, whether a stack's isolated copy keeps, rewrites or drops it.

`copy_fields` builds every model of a copy from this table, and fails for a field that the table lacks. A new field is
therefore neither lost nor copied by accident. Keep a field that restricts anything. Drop a field only with a reason why
its default value gives no client more access.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from swarmlet.model.backups import BackupPolicy, Retention
from swarmlet.model.frozen import FrozenModel, ModelT
from swarmlet.model.service.autoscale import Autoscale, PrometheusMetric
from swarmlet.model.service.balancing import Balancing, ConnectionLimits
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.container import ContainerOptions, Device, FileMount, Logging, SecurityOptions, Ulimit
from swarmlet.model.service.ingress import (
    BackendTls,
    ForwardAuth,
    HttpPolicy,
    HttpRoute,
    PathRewrite,
    RegexRedirect,
    RequestRateLimit,
    SharedMiddleware,
)
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.service.placement import Constraint, NodePreference, Placement, ServiceAffinity, Toleration
from swarmlet.model.service.rollout import Canary, CanaryAnalysis, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import (
    CommandProbe,
    ExposedPort,
    HealthCheck,
    HttpProbe,
    ImageHealthCheck,
    MaxUnavailable,
    Mount,
    PublishedPort,
    Resources,
    RestartPolicy,
    ServiceSpec,
    TaskTemplate,
    TcpProbe,
)
from swarmlet.model.volumes import VolumeOptions


class Treatment(Enum):
    """What a copy does with a field."""

    KEPT = auto()
    """The copy has the original's value. Models nested in that value are copied by their own rules."""
    REWRITTEN = auto()
    """The caller of `copy_fields` supplies the value."""
    DROPPED = auto()
    """The copy has the field's default value."""


class FieldRule(NamedTuple):
    """The treatment of a field. Unless the field is kept, `reason` says why the change is safe."""

    treatment: Treatment
    reason: str = ""


def _keep(names: str) -> dict[str, FieldRule]:
    """Return the rules for fields, given as space-separated names, whose values a copy keeps."""
    return dict.fromkeys(names.split(), FieldRule(Treatment.KEPT))


def _rewrite(names: str, reason: str) -> dict[str, FieldRule]:
    """Return the rules for fields, given as space-separated names, that get new values in a copy."""
    return dict.fromkeys(names.split(), FieldRule(Treatment.REWRITTEN, reason))


def _drop(names: str, reason: str) -> dict[str, FieldRule]:
    """Return the rules for fields, given as space-separated names, that a copy resets to their defaults."""
    return dict.fromkeys(names.split(), FieldRule(Treatment.DROPPED, reason))


# Reasons that several fields share.
_ONE_REPLICA = "The field concerns the number or the availability of replicas, and a copy has one replica."
_ROLLOUT_PACE = "The field only sets the pace of a rollout, and does not affect access."
_HOST_ACCESS = "The field grants access to the host, and its default grants none."
_NO_BACKUPS = "A copy has no backups or replicas, so its data reaches no other place."
_RENAMED = "The name is replaced by that of the copy's corresponding object."
_COPIED_SERVICES = "Services that are not part of the copy are removed from the list."
_CLUSTER_WIDE = "The original defines the middleware cluster-wide. Without it, routes that use it deny all requests."
_NESTED = "The value is a model, which has its own entry in this table."

FIELD_RULES: Mapping[type[FrozenModel], Mapping[str, FieldRule]] = {
    ServiceSpec: {
        **_keep("name has_dns_round_robin connections port_names rollout pin_to_data job written_image pull_refresh_s"),
        **_keep("host_mode_ports"),
        **_keep("auto_update"),  # it has no effect in a copy
        **_rewrite("template placement", _NESTED),
        **_rewrite("replicas volume_mode", _ONE_REPLICA),
        **_rewrite("depends_on optional_dependencies links", _COPIED_SERVICES),
        **_rewrite("networks unlisted_networks fixed_addresses", "Shared networks are joined only on request."),
        **_rewrite("isolated", "A copy has outbound access only if the original has it and the clone allows it."),
        **_rewrite(
            "allow_from", "The same clients are allowed, except that the copy's services replace the original's."
        ),
        **_rewrite("volume_options", "A clone keeps the size limits."),
        **_rewrite("priority", "A copy never preempts production tasks."),
        **_rewrite("ingress", "If a route is left out, `route_restrictions` denies requests for its path."),
        **_drop("mode autoscale idle_s balancing max_unavailable replace_after_s", _ONE_REPLICA),
        **_drop("replicates_anonymous_volumes", _NO_BACKUPS),
        **_drop("restarts_with", _ROLLOUT_PACE),
        **_drop("allow_to_nodes", _HOST_ACCESS),
        **_drop("middlewares", _CLUSTER_WIDE),
    },
    TaskTemplate: {
        **_keep("image signed_by pull_policy entrypoint command environment labels salt"),
        **_keep("encrypted_environment encrypted_entrypoint encrypted_command encrypted_labels"),
        **_keep("health_check image_health_check readiness restart stop_grace_period_s drain_s lease_s"),
        **_keep("user working_dir read_only cap_drop limits proxy_protocol pod"),
        **_rewrite("options mounts files reservations", _NESTED),
        **_rewrite("ports ingress_ports exposed_ports", "A copy opens no port that the original does not."),
        **_rewrite("cap_add", "Capabilities that reach beyond the container are removed."),
        **_drop("scraped_ports exclusive", _ONE_REPLICA),
        **_drop("linked_revisions", "The deploy computes them."),
    },
    ContainerOptions: {
        **_keep("init domainname extra_hosts dns dns_search dns_options ulimits sysctls group_add security"),
        **_keep("shm_size_bytes cpuset stop_signal tty stdin_open annotations logging"),
        **_rewrite("hostname", "The copy takes the host name of the replica whose data it has."),
        **_rewrite("network", "A copy never shares the host's network."),
        **_rewrite("cpu_shares oom_score_adj", "A copy yields CPU and memory to production."),
        **_drop("privileged devices host_namespaces", _HOST_ACCESS),
    },
    SecurityOptions: _keep(
        "no_new_privileges allow_privilege_escalation private_userns seccomp apparmor selinux mask unmask"
    ),
    Ulimit: _keep("name soft hard"),
    Logging: _keep("driver size_bytes_max"),
    Device: _drop("source target permissions", _HOST_ACCESS),
    Resources: {
        **_keep("cpus memory_bytes pids"),
        **_drop("devices device_ids", _HOST_ACCESS),
    },
    Mount: {
        **_keep("target size_bytes mode options seed_value no_copy"),
        **_rewrite("kind source seed", _RENAMED),
        **_rewrite("read_only", "A read-only mount stays read-only, and every host path becomes read-only."),
        **_rewrite("propagation create_source", "The value is kept if the mount is still a host path."),
        **_drop("driver_options is_external needs_lease", "The copy's volume is a new, local one."),
    },
    FileMount: {
        **_keep("target content_base64 uid gid mode secret value path is_directory"),
        **_rewrite("source", _RENAMED),
    },
    VolumeOptions: {
        **_keep("size_bytes"),
        **_rewrite("keep_snapshots_s", "Periodic snapshots are off, or they would keep data that a sanitizer removes."),
        **_drop("replicas sync_interval_s max_lag_s lease_s confirms_writes", _NO_BACKUPS),
        **_drop("backup is_left_out_of_backups", _NO_BACKUPS),
        **_drop("has_snapshots", "A copy takes no snapshots before its deployments."),
        **_drop("btrfs snapshot_interval_s", "The field only makes snapshots faster or more frequent."),
    },
    BackupPolicy: _drop(
        "schedule is_hourly time_zone repository method service dump load exclusions keep test test_interval_s "
        "has_test_interval",
        _NO_BACKUPS,
    ),
    Retention: _drop("last daily weekly monthly", _NO_BACKUPS),
    PublishedPort: {
        **_keep("target host_address protocol"),
        **_rewrite("published", "The port gets a free number, on the same address."),
        **_drop("choice", "The field only limits the range from which the number is chosen."),
    },
    ExposedPort: _keep("target protocol"),
    AllowedSource: {
        **_keep("addresses ports"),
        **_rewrite("service network", _RENAMED),
    },
    ConnectionLimits: _keep("count_max idle_s udp_idle_s"),
    HttpRoute: {
        **_keep("path port is_path_private"),
        **_rewrite("host", _RENAMED),
        **_rewrite("source_host", "It records the original's host, whose routes restrict the copied route."),
        **_rewrite("policy", _NESTED),
    },
    # A field that restricts clients must also be combined in `route_restrictions.add_restrictions`.
    HttpPolicy: {
        **_keep("is_denied is_internal allow_from users rate body_bytes_max middlewares plain"),
        **_keep("regex_redirects original_hosts"),
        **_keep("is_exact is_string_prefix strips_path rewrites request_headers response_headers compresses"),
        **_keep("response_timeout_s is_sticky is_http2 is_https is_passthrough"),
        **_rewrite("forward_auth", "The copy asks its own auth service, which also checks the original's host name."),
        **_rewrite("redirect", "A redirect must stay within the copy. Otherwise its path is denied."),
        **_rewrite("backend_tls", "The ingress verifies the same certificate name as for the original."),
    },
    ForwardAuth: {
        **_keep("port target request_headers response_headers"),
        **_rewrite("service", _RENAMED),
    },
    BackendTls: {
        **_keep("ca_pem skips_verification"),
        **_rewrite("server_name", "The tasks' certificate is for the original's host, so that name is verified."),
    },
    RegexRedirect: _keep("pattern replacement is_permanent"),
    PathRewrite: _keep("pattern replacement"),
    RequestRateLimit: _keep("requests_per_s burst"),
    SharedMiddleware: {
        **_drop("is_default is_denied is_internal allow_from users rate body_bytes_max forward_auth", _CLUSTER_WIDE),
        **_drop("request_headers response_headers compresses", _CLUSTER_WIDE),
    },
    Placement: {
        **_keep("constraints platform architectures spread per_node_max tolerations preferences strategy"),
        **_rewrite(
            "affinities", "Only preferences and affinities within the stack are removed, which protect nothing."
        ),
    },
    Constraint: _keep("attribute value equal"),
    Toleration: _keep("key value effect"),
    ServiceAffinity: _keep("service anti per required"),
    NodePreference: _keep("constraint"),
    RolloutPolicy: {
        **_keep("failure_grace_period_s deadline_s"),
        **_drop("update rollback canary blue_green", _ROLLOUT_PACE),
    },
    UpdatePolicy: _drop("order parallelism delay_s monitor_s failure_ratio_max failure_action", _ROLLOUT_PACE),
    Canary: _drop("steps hold_s analysis", _ROLLOUT_PACE),
    CanaryAnalysis: _drop("error_percent_max latency_s_max requests_min", _ROLLOUT_PACE),
    MaxUnavailable: _drop("count percent", _ONE_REPLICA),
    Balancing: _drop("prefer sticky", _ONE_REPLICA),
    Autoscale: _drop("replicas_min replicas_max cpu_percent memory_percent metrics stabilization_s", _ONE_REPLICA),
    PrometheusMetric: _drop("port path name labels target_average", _ONE_REPLICA),
    JobPolicy: _keep("completions parallelism retries backoff_s deadline_s schedule time_zone concurrency history"),
    HealthCheck: _keep("probe interval_s timeout_s retries start_period_s start_interval_s"),
    ImageHealthCheck: _keep("enabled interval_s timeout_s retries start_period_s start_interval_s"),
    CommandProbe: _keep("kind argv"),
    HttpProbe: _keep("kind port path"),
    TcpProbe: _keep("kind port"),
    RestartPolicy: _keep("condition attempts_max on_crash_loop"),
}


def copy_fields(original: ModelT, /, **rewritten: object) -> ModelT:
    """Return the version of a spec model for a stack's copy, following `FIELD_RULES`.

    Args:
        rewritten: The new values of exactly those fields that the table marks as rewritten.

    Raises:
        TypeError: If the table lacks a field of the model, or `rewritten` has other fields than the table says.
    """
    model = type(original)
    rules = FIELD_RULES.get(model, {})
    if unclassified := model.model_fields.keys() - rules.keys():
        raise TypeError(f"FIELD_RULES does not say what a copy does with {model.__name__}.{min(unclassified)}")
    rewritten_names = {name for name, rule in rules.items() if rule.treatment is Treatment.REWRITTEN}
    if mismatched := rewritten_names ^ rewritten.keys():
        raise TypeError(f"FIELD_RULES and the derivation disagree about {model.__name__}.{min(mismatched)}")
    values: dict[str, Any] = dict(rewritten)
    for name, rule in rules.items():
        if rule.treatment is Treatment.KEPT:
            values[name] = _copy_value(getattr(original, name))
        elif rule.treatment is Treatment.DROPPED:
            values[name] = model.model_fields[name].get_default(call_default_factory=True)
    return original.model_copy(update=values)


def _copy_value(value: object) -> object:
    """Return a kept field's value, with `copy_fields` applied to the models nested in it."""
    if isinstance(value, FrozenModel):
        return copy_fields(value)
    if isinstance(value, tuple):
        return tuple(map(_copy_value, value))
    if isinstance(value, dict):
        return {key: _copy_value(item) for key, item in value.items()}
    return value
