"""Parse `x-swarmlet` and `deploy.update_config`; `key(parser, default)` declares a Compose key, documented for users.

If `update_config` is present, Compose's defaults apply: stop-first, one task at a time, pause on failure. Without it, a
service is updated start-first, a third at a time, and rolled back on failure.

A service is a job if it has `job:` or its `deploy.mode` is `replicated-job` or `global-job`. As in Docker Swarm,
`deploy.replicas` sets the number of completions and `restart_policy` the number of retries. A node never restarts a
job's task itself.
"""

import re
from itertools import pairwise

from swarmlet.compose import scalars as read
from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    ConvertibleMapping,
    key,
    list_key,
    list_reader,
    nested_key,
    required_key,
)
from swarmlet.compose.normalization import assignments_to_mapping
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.service.callers import CallerFields, read_allowed_caller
from swarmlet.compose.service.health import HealthProbeFields, ReadinessProbeFields, http_path
from swarmlet.compose.service.ingress import (
    REQUESTS_MAX,
    RouteFields,
    SharedMiddlewareFields,
    read_shared_middlewares,
)
from swarmlet.compose.service.placement import ExtensionPlacementFields, TolerationFields
from swarmlet.compose.yaml_nodes import Node
from swarmlet.errors import quote_for_message
from swarmlet.model.exclusive import LEASE_S
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.rehearsals import RehearsalOverrides
from swarmlet.model.service import autoscale
from swarmlet.model.service.autoscale import Autoscale, PrometheusMetric
from swarmlet.model.service.balancing import Balancing, Locality
from swarmlet.model.service.job import COMPLETIONS_MAX, HISTORY_MAX, RETRIES_MAX, ConcurrencyPolicy, JobPolicy
from swarmlet.model.service.placement import PRIORITY_MAX
from swarmlet.model.service.rollout import (
    CANARY_STEPS_MAX,
    Canary,
    CanaryAnalysis,
    FailureAction,
    RolloutPolicy,
    UpdateOrder,
    UpdatePolicy,
)
from swarmlet.model.service.schedule import parse_schedule, time_zones
from swarmlet.model.spec import (
    REPLICAS_MAX,
    CrashLoopAction,
    MaxUnavailable,
    RestartCondition,
    RestartPolicy,
    VolumeMode,
)

TARGET_MAX = 1e9
IDLE_S_MIN = 5.0
DRAIN_S_MAX = 3600.0
CONNECTIONS_MAX = 1_000_000
_read_step_percent = read.percentage(1, 100, "a percentage of the tasks from 1% to 100%, like 10%")
_read_utilization_percent = read.percentage(1, 1_000, "a percentage of the reservation like 70%")
_METRIC = r"[a-zA-Z_:][a-zA-Z0-9_:]{0,199}"
_read_metric_name = read.pattern_reader(_METRIC, "is not a valid metric name, write one like http_requests_total")
_LABEL_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]{0,99}")
_read_pod_name = read.pattern_reader(
    NAME_PATTERN, "is not a valid pod name, write lower-case letters, digits, - and _, like front"
)
_DEFAULT_ROLLOUT = RolloutPolicy()
_DEFAULT_ANALYSIS = CanaryAnalysis()
_DEFAULT_JOB = JobPolicy()


class UpdateConfig(ConvertibleMapping[UpdatePolicy]):
    """The keys of `deploy.update_config`, which controls rolling updates."""

    model = UpdatePolicy
    order = key(read.one_of(UpdateOrder.START_FIRST, UpdateOrder.STOP_FIRST), UpdateOrder.STOP_FIRST)
    """`stop-first` (the default within this section) or `start-first`."""
    parallelism = key(read.integer(0, REPLICAS_MAX), 1)
    """Tasks to replace at a time; 0 means all. Default: 1."""
    delay_s = key(read.duration, 0.0, name="delay")
    """The pause between replacements. Default: 0s."""
    monitor_s = key(read.duration, None, name="monitor")
    """How long a new task must be ready before it replaces the old one. Default: an [observation
    window](../guides/rollouts.md#the-observation-window) of 5s, which overlaps across batches.
    """
    failure_ratio_max = key(read.decimal(1), 0.0, name="max_failure_ratio")
    """The fraction of tasks that may be failing without failing the rollout. Default: 0."""
    failure_action = key(read.one_of(*sorted(FailureAction)), FailureAction.PAUSE, empty=EmptyRule.OPTIONAL)
    """`pause` (the default within this section), `rollback` to the last healthy revision, or `continue`, which waits
    indefinitely.
    """


class RollbackConfig(UpdateConfig):
    """The keys of `deploy.rollback_config`. A failed rollback cannot itself be rolled back."""

    failure_action = key(
        read.one_of(FailureAction.CONTINUE, FailureAction.PAUSE), FailureAction.PAUSE, empty=EmptyRule.OPTIONAL
    )
    """`pause` (the default) or `continue`."""


def _read_canary_steps(node: Node) -> tuple[int, ...]:
    step_nodes = read.expect_sequence(node).items
    if not 1 <= len(step_nodes) <= CANARY_STEPS_MAX:
        raise compose_error_at(node, f"has {len(step_nodes)} steps, write 1 to {CANARY_STEPS_MAX}, like [10%, 50%]")
    steps = tuple(map(_read_step_percent, step_nodes))
    if any(step >= next_step for step, next_step in pairwise(steps)):
        raise compose_error_at(node, "must rise from step to step, write them like [10%, 50%]")
    return steps


def _read_error_rate(node: Node) -> float:
    remedy = "is not a valid percentage of requests, write one from 0% to 100%, like 0.5%"
    percentage = read.check_pattern(node, read.scalar_as_text(node), r"(100|[0-9]{1,2}(\.[0-9]{1,4})?) ?%", remedy)
    return float(percentage.removesuffix("%"))


class CanaryAnalysisFields(ConvertibleMapping[CanaryAnalysis]):
    """The error rate and latency thresholds under `x-swarmlet.rollout.canary.analysis`."""

    model = CanaryAnalysis
    error_percent_max = key(_read_error_rate, _DEFAULT_ANALYSIS.error_percent_max, name="max_error_rate")
    """The percentage of requests that may fail, such as 0.5%. Default: 1%."""
    latency_s_max = key(read.positive_duration, _DEFAULT_ANALYSIS.latency_s_max, name="max_latency")
    """The time within which 99% of the responses must start. Default: no limit."""
    requests_min = key(read.integer(1, REQUESTS_MAX), _DEFAULT_ANALYSIS.requests_min, name="min_requests")
    """A step with fewer requests neither passes nor fails. Default: 100."""


class CanaryFields(ConvertibleMapping[Canary]):
    """The keys of `x-swarmlet.rollout.canary`."""

    model = Canary
    steps = required_key(_read_canary_steps, "[10%, 50%]")
    """Increasing percentages of the tasks, such as [10%, 50%]. Required."""
    hold_s = key(lambda node: None if read.scalar_as_text(node) == "manual" else read.duration(node), None, name="hold")
    """How long to observe each step, or `manual` (the default) to wait for `swarmlet service resume`."""
    analysis = key(CanaryAnalysisFields.read, None, empty=EmptyRule.COLLECTION)
    """[Evaluate each step](../guides/rollouts.md#canary-analysis) by the ingress requests to the new tasks."""


class RolloutFields(ComposeMapping):
    """The keys of `x-swarmlet.rollout`."""

    blue_green = key(lambda node: read.one_of("rolling", "blue-green")(node) == "blue-green", False, name="strategy")
    """`rolling` (the default), or `blue-green`, which switches all traffic once all new tasks are ready."""
    canary = key(CanaryFields.read, None)
    """Update a part of the tasks first, in steps."""
    failure_grace_period_s = key(read.duration, _DEFAULT_ROLLOUT.failure_grace_period_s, name="failure_grace_period")
    """The age, after its start period, at which a new task that keeps failing counts as failed. Default: 10s."""
    deadline_s = key(read.positive_duration, _DEFAULT_ROLLOUT.deadline_s, name="deadline")
    """A new task that is not ready after this time counts as failed. Default: 10m."""

    def check(self) -> None:
        """Reject canary steps in a blue-green rollout."""
        if self.canary is not None and self.blue_green:
            message = "is blue-green, which switches all at once, and has canary steps: remove one of the two"
            raise compose_error_at(self.node, message)

    def policy(self, update: UpdatePolicy | None, rollback: UpdatePolicy | None) -> RolloutPolicy:
        """Build the rollout policy from these keys and the update and rollback settings of `deploy`."""
        return self.build_model(RolloutPolicy, update=update or _DEFAULT_ROLLOUT.update, rollback=rollback)


def read_schedule(node: Node) -> str:
    """Read a cron expression."""
    read.parse_or_raise_at(node, parse_schedule, read.string(node), "UTC")  # any zone, to validate the expression
    return read.string(node)


def read_time_zone(node: Node) -> str:
    """Read the name of a time zone that is the same on every node."""
    zone = read.string(node)
    read.parse_or_raise_at(node, parse_schedule, "@daily", zone)  # a dummy schedule, to validate only the zone
    if zone not in time_zones():
        raise compose_error_at(
            node,
            f"{quote_for_message(zone)} may be a different zone on each node, use a name like UTC or Europe/Berlin",
        )
    return zone


class JobFields(ComposeMapping):
    """The keys of `x-swarmlet.job`."""

    parallelism = key(read.integer(1, COMPLETIONS_MAX), 0)
    """The maximum number of concurrent tasks. Default: all."""
    backoff_s = key(read.duration, _DEFAULT_JOB.backoff_s, name="backoff")
    """The first retry's delay, which doubles up to 6m. Default: 10s."""
    deadline_s = key(read.positive_duration, 0.0, name="deadline")
    """A run that takes longer fails and is stopped. Default: none."""
    schedule = key(read_schedule, "")
    """A cron expression (five fields, or six with leading seconds), "@daily" or the like. Default: once per deployed
    revision.
    """
    time_zone = key(read_time_zone, _DEFAULT_JOB.time_zone)
    """The schedule's time zone, such as Europe/Berlin. Default: UTC."""
    concurrency = key(read.one_of(*ConcurrencyPolicy), _DEFAULT_JOB.concurrency)
    """If a run is due during another: `forbid` (the default) skips it, `replace` cancels the other, `allow` runs both.
    """
    history = key(read.integer(0, HISTORY_MAX), _DEFAULT_JOB.history)
    """How many successful runs to keep with their logs, and how many others. Default: 10 each."""

    def check(self) -> None:
        """Reject keys that only apply to scheduled jobs if there is no schedule."""
        if not self.has_key("schedule"):
            for name in ("time_zone", "concurrency"):
                message = "only applies together with a schedule, write 'schedule: \"30 2 * * *\"' or remove this"
                self.report_error(name, message)

    def policy(self, replicas: int | None, restart: RestartPolicy | None) -> JobPolicy:
        """Build the job policy from these keys and the service's `replicas` and `restart` (None if unset)."""
        return self.build_model(JobPolicy, completions=replicas or 1, retries=_retries_from_restart_policy(restart))


def _retries_from_restart_policy(restart: RestartPolicy | None) -> int:
    """Return a job's number of retries as implied by its restart policy. Unlimited attempts become the default."""
    if restart is None:
        return _DEFAULT_JOB.retries
    if restart.condition is RestartCondition.NEVER:
        return 0
    if restart.attempts_max == 0:  # unlimited
        return _DEFAULT_JOB.retries
    return min(restart.attempts_max, RETRIES_MAX)


def _read_target_average(node: Node) -> float:
    target = read.decimal(TARGET_MAX)(node)
    if not target:
        raise compose_error_at(node, "cannot be 0, write the target value per task, like 10")
    return target


def _read_metric_labels(node: Node) -> dict[str, str]:
    labels: dict[str, str] = {}
    for pair in read.name_value_pairs(node):
        if not _LABEL_NAME.fullmatch(pair.name) or pair.value is None:
            raise compose_error_at(pair.node, f"{quote_for_message(pair.name)} is not a valid label, write NAME: value")
        labels[pair.name] = pair.value
    return labels


class PrometheusMetricFields(ConvertibleMapping[PrometheusMetric]):
    """The keys of a Prometheus metric that the autoscaler scrapes from each task."""

    model = PrometheusMetric
    port = required_key(read.port_number, "9100")
    """The container port. Required."""
    path = key(http_path, "/metrics")
    """The request path. Default: `/metrics`."""
    name = required_key(_read_metric_name, "http_requests_total")
    """The metric's name. Required. Counters are converted to a rate per second."""
    labels = key(_read_metric_labels, EMPTY, empty=EmptyRule.COLLECTION)
    """Use only series with these labels."""
    target_average = required_key(_read_target_average, "10")
    """The target average per task. Required."""


class AutoscaleMetricFields(ConvertibleMapping[PrometheusMetric]):
    """An item of `x-swarmlet.autoscale.metrics`."""

    prometheus = required_key(PrometheusMetricFields.read, "{port: 9100, name: …, target_average: 10}")
    """A metric that nodes scrape from their tasks. Matching series are summed."""


def _read_metrics(node: Node, context: ParseContext) -> tuple[PrometheusMetric, ...]:
    if len(read.expect_sequence(node).items) > autoscale.METRICS_MAX:
        remedy = "each of which is scraped from every task: write fewer"
        raise compose_error_at(node, f"has more than {autoscale.METRICS_MAX} metrics, {remedy}")
    if not read.expect_sequence(node).items:
        raise compose_error_at(
            node, "is empty, write '- prometheus: {port: 9100, name: …, target_average: 10}' or remove it"
        )
    return list_reader(AutoscaleMetricFields.read)(node, context)


class ScaleDownFields(ComposeMapping):
    """The keys of `x-swarmlet.autoscale.scale_down`."""

    stabilization_s = key(
        read.duration_at_most(read.duration, autoscale.STABILIZATION_S_MAX),
        autoscale.STABILIZATION_S,
        name="stabilization",
    )
    """How long the load must stay low before tasks are removed. Default: 300s."""


class AutoscaleFields(ConvertibleMapping[Autoscale]):
    """The keys of `x-swarmlet.autoscale`."""

    replicas_min = key(read.integer(1, REPLICAS_MAX), 1, name="min")
    """The minimum replica count. Default: 1."""
    replicas_max = required_key(read.integer(1, REPLICAS_MAX), "10", name="max")
    """The maximum replica count. Required."""
    cpu_percent = key(_read_utilization_percent, 0, name="cpu")
    """The target average usage, such as `70%`, of the `cpus` reservation, or else of the limit."""
    memory_percent = key(_read_utilization_percent, 0, name="memory")
    """The same for memory."""
    metrics = key(_read_metrics, (), nested_fields=AutoscaleMetricFields, path_suffix="[]")
    """Targets for custom metrics."""
    scale_down = nested_key(ScaleDownFields, empty=EmptyRule.COLLECTION)
    """Limits on scaling down."""

    def to_value(self) -> Autoscale:
        """Build the autoscaling settings, which need valid bounds and at least one metric."""
        if self.replicas_min > self.replicas_max:
            problem = f"max is {self.replicas_max} and min is {self.replicas_min}"
            raise compose_error_at(self.node, f"{problem}, write a max that is at least min")
        if not any(map(self.has_key, ("cpu", "memory", "metrics"))):
            raise self.missing_key_error("has no metric to scale on, write 'cpu: 70%', 'memory: 80%' or 'metrics:'")
        return self.build_model(Autoscale, stabilization_s=self.scale_down.stabilization_s)


def _read_max_unavailable(node: Node) -> MaxUnavailable:
    if not read.scalar_as_text(node).endswith("%"):
        return MaxUnavailable(count=read.integer(0, REPLICAS_MAX)(node))
    percent = read.percentage(0, 100, "a number of tasks, or a percentage from 0% to 100%")(node)
    # The model takes `percent=0` as unset and would use its default count of 1, so 0% becomes a count.
    return MaxUnavailable(percent=percent) if percent else MaxUnavailable(count=0)


class ScaleToZeroFields(ComposeMapping):
    """The keys of `x-swarmlet.scale_to_zero`."""

    idle_s = key(read.duration_at_least(read.duration, IDLE_S_MIN), 600.0, name="idle")
    """Time without a connection or datagram before the tasks stop. Default: 10m."""


class LoadBalancingFields(ConvertibleMapping[Balancing]):
    """The load balancing keys under `x-swarmlet.balance`."""

    model = Balancing
    prefer = key(read.one_of(*Locality), None, empty=EmptyRule.ABSENT)
    """Prefer tasks on the client's `node`, in its `zone`, `near` it, or `any`. Default: `near`, or `any` with `sticky`.
    """
    sticky = key(read.boolean, False, empty=EmptyRule.ABSENT)
    """Keep each client address on one task, until tasks are added or removed."""


class ConnectionFields(ComposeMapping):
    """The connection limits and timeouts under `x-swarmlet.connections`."""

    count_max = key(read.integer(1, CONNECTIONS_MAX), 0, name="max")
    """The maximum TCP connections or UDP flows per node and port. Further ones are refused."""
    idle_s = key(read.duration_at_least(read.duration, 1.0), 0.0, name="idle")
    """Reset a TCP connection after this long without data. Default: never."""
    udp_idle_s = key(read.duration_at_least(read.duration, 1.0), 0.0, name="udp_idle")
    """Expire a UDP flow after this long without a datagram.

    Default: [10 s or 120 s](../guides/ports.md#publish-a-udp-port).
    """
    drain_s = key(read.duration_at_most(read.positive_duration, DRAIN_S_MAX), 0.0, name="drain")
    """How long a stopping task keeps its connections before it gets its stop signal. Default: `proxy.drain_s`."""


def _read_rehearsal_environment(node: Node) -> dict[str, str]:
    environment = {}
    for pair in read.name_value_pairs(node):
        # With an empty value, many programs use another setting, which may lead to production's database.
        if not pair.value:
            raise compose_error_at(pair.node, "has no value, write one or set the variable that it refers to")
        environment[pair.name] = pair.value
    return environment


class RehearsalFields(ConvertibleMapping[RehearsalOverrides]):
    """The keys of a service's `x-swarmlet.rehearsal`."""

    outbound = key(read.boolean, False)
    """Let the service connect to the outside, **with production's credentials** unless `environment` replaces them."""
    environment = key(_read_rehearsal_environment, EMPTY, normalize=assignments_to_mapping, empty=EmptyRule.COLLECTION)
    """Environment variables to add or replace, such as the URL of a managed database's branch."""

    def to_value(self) -> RehearsalOverrides:
        """Return the declared differences."""
        return RehearsalOverrides(self.outbound, dict(self.environment))


def read_auto_update(node: Node) -> UpdateKind | None:
    """Parse the value of `auto_update`. `off` is None."""
    choice = read.one_of("off", UpdateKind.DIGEST, UpdateKind.PATCH, UpdateKind.MINOR)(node)
    return None if choice == "off" else UpdateKind(choice)


class SwarmletExtensionFields(ComposeMapping):
    """The keys of a service's `x-swarmlet` section, for features that Compose lacks."""

    pod = key(_read_pod_name, "")
    """Services of a stack with the same [pod](../guides/pods.md) name share a network namespace. They need the same
    replica count and different ports.
    """
    health = key(HealthProbeFields.read, None)
    """A probe that the node runs in place of `healthcheck.test`, with the timings of `healthcheck`."""
    readiness = key(ReadinessProbeFields.read, None)
    """A task that fails this probe gets no connections, but is not restarted."""
    max_unavailable = key(_read_max_unavailable, MaxUnavailable())
    """How many tasks drains, moves and updates may make unavailable at once: a number, or a percentage (rounded up).
    Default: 1.
    """
    exclusive = key(read.boolean, False)
    """Run at most one task, even during a network partition, under a
    [lease](../concepts/failure-handling.md#exclusive-services). A host that resumes from a pause can run its task for a
    moment more.
    """
    lease_s = key(read.lease_duration, LEASE_S, name="lease")
    """The [lease](../concepts/failure-handling.md#leases) of an exclusive service or a volume's only writer: 8s to 30s
    (the default). A shorter one fails over sooner, but stops the task during shorter network outages.
    """
    replace_after_s = key(read.duration, None, name="replace_after")
    """How long a node may be [silent](../concepts/failure-handling.md#silent-nodes) before these tasks are replaced.
    Default: `scheduling.replace_after`.
    """
    pin_to_data = key(read.boolean, True)
    """`false` lets tasks start on a node that lacks their volumes and host paths, instead of [waiting for their
    data](../concepts/data.md). For data that is disposable or on every node.
    """
    volume_mode = key(read.one_of(*VolumeMode), None)
    """Whether [several replicas](#several-replicas-and-one-volume) write to `shared` or `per-replica` volumes and host
    paths. No default.
    """
    on_crash_loop = key(read.one_of(*CrashLoopAction), CrashLoopAction.PARK)
    """`park` (the default), `page` or `rollback`. See [crash loops](../guides/alerts.md#crash-loops)."""
    rollout = nested_key(RolloutFields, empty=EmptyRule.COLLECTION)
    """[Rollout](../guides/rollouts.md) settings, in addition to `deploy.update_config`."""
    rehearsal = key(RehearsalFields.read, None, empty=EmptyRule.COLLECTION)
    """How the service differs in a [rehearsal](../guides/rehearsing.md#reach-the-outside), under both releases."""
    auto_update = key(read_auto_update, None)
    """The largest [update](../guides/updates.md) that is applied by itself: `off`, `digest`, `patch` or `minor`.

    Default: the stack's `x-swarmlet.auto_update`.
    """
    autoscale = key(AutoscaleFields.read, None)
    """[Adjust the replica count](../guides/autoscaling.md) to the load, starting from `deploy.replicas`."""
    job = nested_key(JobFields, empty=EmptyRule.COLLECTION)
    """Run as a [job](../guides/jobs.md). `deploy.replicas` sets its completions, and `restart: on-failure:N` its
    retries per completion. Default: 3 retries, or none with `restart: "no"`.
    """
    priority = key(read.integer(-PRIORITY_MAX, PRIORITY_MAX), 0)
    """-1000 to 1000. Default: 0. A task that does not fit
    [preempts](../guides/scheduling.md#set-priorities-and-preemption) lower ones.
    """
    placement = nested_key(ExtensionPlacementFields, empty=EmptyRule.COLLECTION)
    """Placement rules that Compose cannot express."""
    tolerations = list_key(TolerationFields.read, empty=EmptyRule.COLLECTION)
    """Node taints that the tasks tolerate. All specified fields must match."""
    ingress = list_key(RouteFields, short="host", allow_single=True, empty=EmptyRule.COLLECTION)
    """[HTTP and HTTPS routes](../guides/ingress.md), served by every node: a host name, a mapping, or a list of these.
    """
    middlewares = key(
        read_shared_middlewares,
        EMPTY,
        nested_fields=SharedMiddlewareFields,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """[Ingress middlewares](../guides/ingress.md#share-middlewares) that the routes of all stacks can use, by name."""
    scale_to_zero = key(ScaleToZeroFields, None, empty=EmptyRule.COLLECTION)
    """[Stop all tasks while idle](../guides/service-discovery.md#scale-to-zero). A DNS lookup, connection or datagram
    starts them.
    """
    proxy_protocol = key(list_reader(read.port_number), (), empty=EmptyRule.COLLECTION)
    """Container ports that expect a PROXY protocol (version 2) header, such as `[80]`."""
    balance = key(LoadBalancingFields.read, Balancing(), empty=EmptyRule.COLLECTION)
    """[Load balancing](../guides/service-discovery.md#configure-load-balancing). Default: least connections among the
    nearest tasks.
    """
    connections = nested_key(ConnectionFields, empty=EmptyRule.COLLECTION)
    """[Limits and timeouts](../guides/service-discovery.md#set-connection-limits-and-timeouts) for connections to the
    service's name and published ports.
    """
    allow_from = list_key(CallerFields.read, short=read_allowed_caller, empty=EmptyRule.COLLECTION)
    """The only [clients that may connect](../guides/service-discovery.md#restrict-callers) by name or to published
    ports, besides a task's own node: services (`web`, `STACK.NAME`), addresses (`10.0.0.0/8`) or mappings.
    """
    allow_to_nodes = key(list_reader(read.port_number), (), empty=EmptyRule.COLLECTION)
    """Unpublished TCP and UDP ports that the tasks [may reach on every
    node](../guides/service-discovery.md#allow-access-to-nodes).
    """
