"""Parse `x-swarmlet` and `deploy.update_config`; `key(parser, default)` declares a Compose key, documented for users.

If `update_config` is present, Compose's defaults apply: stop-first, one task at a time, pause on failure. Without it, a
service is updated start-first, a third at a time, and rolled back on failure.

A service is a job if it has `job:` or its `deploy.mode` is `replicated-job` or `global-job`. As in Docker Swarm,
`deploy.replicas` sets the number of completions and `restart_policy` the number of retries, unless `job:` sets them. A
node never restarts a job's task itself.
"""

import re
from itertools import pairwise

from swarmlet.compose import scalars as read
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
from swarmlet.compose.yaml_nodes import Mapping, Node
from swarmlet.errors import quote_for_message
from swarmlet.model.exclusive import LEASE_S
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.rehearsals import RehearsalOverrides
from swarmlet.model.service import autoscale
from swarmlet.model.service.autoscale import Autoscale, PrometheusMetric, ScalePolicy, ScalingRules, SelectPolicy
from swarmlet.model.service.balancing import Balancing, BalancingMethod, Locality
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
    ServiceMode,
    VolumeMode,
)

TARGET_MAX = 1e9
IDLE_S_MIN = 5.0
SLOW_START_S_MAX = 3600.0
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
_read_history_length = read.integer(0, HISTORY_MAX)


class UpdateConfig(ConvertibleMapping[UpdatePolicy]):
    """The keys of `deploy.update_config`, which controls rolling updates."""

    model = UpdatePolicy
    order = key(read.one_of(UpdateOrder.START_FIRST, UpdateOrder.STOP_FIRST), UpdateOrder.STOP_FIRST)
    """`stop-first` (the default within this section), or `start-first`, which starts the new task before stopping the
    old one.
    """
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
    failure_action = key(read.one_of(*sorted(FailureAction)), FailureAction.PAUSE)
    """`pause` (the default within this section), `rollback` to the last healthy revision, or `continue`, which waits
    indefinitely.
    """


class RollbackConfig(UpdateConfig):
    """The keys of `deploy.rollback_config`. A failed rollback cannot itself be rolled back."""

    failure_action = key(read.one_of(FailureAction.CONTINUE, FailureAction.PAUSE), FailureAction.PAUSE)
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


def _read_percentile(node: Node) -> float:
    remedy = "is not a valid percentile, write one from 50 to 100, like 99.9"
    return float(read.check_pattern(node, read.scalar_as_text(node), r"100|[5-9][0-9](\.[0-9]{1,4})?", remedy))


class CanaryAnalysisFields(ConvertibleMapping[CanaryAnalysis]):
    """The error rate and latency thresholds under `x-swarmlet.rollout.canary.analysis`."""

    model = CanaryAnalysis
    error_percent_max = key(_read_error_rate, _DEFAULT_ANALYSIS.error_percent_max, name="max_error_rate")
    """The percentage of requests that may fail, such as 0.5%. Default: 1%."""
    latency_s_max = key(read.positive_duration, _DEFAULT_ANALYSIS.latency_s_max, name="max_latency")
    """The maximum time until a response starts. Default: no limit."""
    percentile = key(_read_percentile, _DEFAULT_ANALYSIS.percentile)
    """The percentage of requests that must meet `max_latency`. Default: 99."""
    requests_min = key(read.integer(1, REQUESTS_MAX), _DEFAULT_ANALYSIS.requests_min, name="min_requests")
    """A step with fewer requests neither passes nor fails. Default: 100."""

    def check(self) -> None:
        """Reject a latency percentile without a latency limit."""
        if not self.has_key("max_latency"):
            self.report_error(
                "percentile", "only applies together with a limit, write 'max_latency: 500ms' or remove this"
            )


class CanaryFields(ConvertibleMapping[Canary]):
    """The keys of `x-swarmlet.rollout.canary`."""

    model = Canary
    steps = required_key(_read_canary_steps, "[10%, 50%]")
    """Increasing percentages of the tasks, such as [10%, 50%]. Required."""
    hold_s = key(lambda node: None if read.scalar_as_text(node) == "manual" else read.duration(node), None, name="hold")
    """How long to observe each step, or `manual` (the default) to wait for `swarmlet service resume`."""
    analysis = key(CanaryAnalysisFields.read, None)
    """Evaluate each step by the ingress requests to the new tasks.

    See [canary analysis](../guides/rollouts.md#canary-analysis).
    """


class RolloutFields(ComposeMapping):
    """The keys of `x-swarmlet.rollout`."""

    blue_green = key(lambda node: read.one_of("rolling", "blue-green")(node) == "blue-green", False, name="strategy")
    """`rolling` (the default) or `blue-green`, which starts all new tasks next to the old ones, switches traffic when
    all are ready, and then stops the old ones.
    """
    canary = key(CanaryFields.read, None)
    """Update a part of the tasks first, in steps."""
    failure_grace_period_s = key(read.duration, _DEFAULT_ROLLOUT.failure_grace_period_s, name="failure_grace_period")
    """The failure grace period: a new task that keeps failing counts as failed at this age, not counting its start
    period. Default: 10s.
    """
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


class JobHistoryFields(ComposeMapping):
    """The numbers of succeeded and failed job runs to keep (`x-swarmlet.job.history`)."""

    succeeded = key(_read_history_length, _DEFAULT_JOB.history_succeeded)
    """Successful runs. Default: 10."""
    failed = key(_read_history_length, _DEFAULT_JOB.history_failed)
    """Failed or cancelled runs. Default: 10."""


def _read_history(node: Node, context: ParseContext) -> tuple[int, int]:
    """Parse the numbers of succeeded and failed runs to keep. A single number applies to both."""
    if not isinstance(node, Mapping):
        return _read_history_length(node), _read_history_length(node)
    history = JobHistoryFields(node, context)
    return history.succeeded, history.failed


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

    completions = key(read.integer(1, COMPLETIONS_MAX), None)
    """The number of successful tasks that a run needs. Default: `deploy.replicas`, or 1."""
    parallelism = key(read.integer(1, COMPLETIONS_MAX), 0)
    """The maximum number of concurrent tasks. Default: all."""
    retries = key(read.integer(0, RETRIES_MAX), None)
    """Retries per completion. Default: 3."""
    backoff_s = key(read.duration, _DEFAULT_JOB.backoff_s, name="backoff")
    """The delay before the first retry. It doubles with each retry, up to 6m. Default: 10s."""
    deadline_s = key(read.positive_duration, 0.0, name="deadline")
    """A run that takes longer fails and is stopped. Default: none."""
    schedule = key(read_schedule, "")
    """A cron expression with five fields, or six with leading seconds, or "@hourly", "@daily" and so on.

    Without it, the job runs once per deployed revision.
    """
    time_zone = key(read_time_zone, _DEFAULT_JOB.time_zone)
    """The schedule's time zone, such as Europe/Berlin. Default: UTC."""
    concurrency = key(read.one_of(*ConcurrencyPolicy), _DEFAULT_JOB.concurrency)
    """What to do if a run is due while another is active: `forbid` (the default) skips it, `replace` cancels the active
    run, and `allow` runs both.
    """
    history = key(
        _read_history, (_DEFAULT_JOB.history_succeeded, _DEFAULT_JOB.history_failed), nested_fields=JobHistoryFields
    )
    """How many finished runs to keep, with their logs: a number, or a mapping by outcome."""

    def check(self) -> None:
        """Reject keys that only apply to scheduled jobs if there is no schedule."""
        if not self.has_key("schedule"):
            for name in ("time_zone", "concurrency"):
                message = "only applies together with a schedule, write 'schedule: \"30 2 * * *\"' or remove this"
                self.report_error(name, message)

    def policy(self, mode: ServiceMode, replicas: int | None, restart: RestartPolicy | None) -> JobPolicy:
        """Build the job policy, taking defaults from the service's `replicas` and `restart` (None if unset)."""
        if self.completions is not None and mode is ServiceMode.GLOBAL:
            message = "a global job runs once on every node, remove this or write 'mode: replicated-job'"
            self.report_error("completions", message)
        elif self.completions is not None and replicas not in (None, self.completions):
            self.report_error("completions", "conflicts with replicas, remove one of the two")
        succeeded, failed = self.history
        return self.build_model(
            JobPolicy,
            completions=self.completions or replicas or 1,
            retries=_retries_from_restart_policy(restart) if self.retries is None else self.retries,
            history_succeeded=succeeded,
            history_failed=failed,
        )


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
    labels = key(_read_metric_labels, EMPTY)
    """Use only series with these labels."""
    target_average = required_key(_read_target_average, "10")
    """The target average per task. Required."""


class AutoscaleMetricFields(ConvertibleMapping[PrometheusMetric]):
    """An item of `x-swarmlet.autoscale.metrics`."""

    prometheus = required_key(PrometheusMetricFields.read, "{port: 9100, name: …, target_average: 10}")
    """A Prometheus metric that each node scrapes from its tasks.

    All series that match the name and labels are summed.
    """


def _read_metrics(node: Node, context: ParseContext) -> tuple[PrometheusMetric, ...]:
    if len(read.expect_sequence(node).items) > autoscale.METRICS_MAX:
        remedy = "each of which is scraped from every task: write fewer"
        raise compose_error_at(node, f"has more than {autoscale.METRICS_MAX} metrics, {remedy}")
    if not read.expect_sequence(node).items:
        raise compose_error_at(
            node, "is empty, write '- prometheus: {port: 9100, name: …, target_average: 10}' or remove it"
        )
    return list_reader(AutoscaleMetricFields.read)(node, context)


class ScalePolicyFields(ConvertibleMapping[ScalePolicy]):
    """The keys of a scaling policy, which limits the change in replicas per period."""

    percent = key(read.integer(1, 10_000), 0)
    """A percentage of the replica count at the start of the period. Set either this or `tasks`."""
    tasks = key(read.integer(1, REPLICAS_MAX), 0)
    """A number of tasks."""
    period_s = key(read.duration_at_most(read.positive_duration, autoscale.PERIOD_S_MAX), 15.0, name="period")
    """Default: 15s."""

    def to_value(self) -> ScalePolicy:
        """Build the scaling policy, which must set either `percent` or `tasks`."""
        if self.has_key("percent") == self.has_key("tasks"):
            raise self.missing_key_error("must specify exactly one of the two, write 'percent: 100' or 'tasks: 4'")
        return self.build_model(ScalePolicy)


def _read_scale_policies(node: Node, context: ParseContext) -> tuple[ScalePolicy, ...]:
    count = len(read.expect_sequence(node).items)
    if not 1 <= count <= autoscale.POLICIES_MAX:
        remedy = f"write 1 to {autoscale.POLICIES_MAX}, like '- {{tasks: 4, period: 15s}}'"
        raise compose_error_at(node, f"has {count} policies, {remedy}")
    return list_reader(ScalePolicyFields.read)(node, context)


class ScalingRulesFields(ComposeMapping):
    """The keys of `scale_up` or `scale_down`, which control how fast the autoscaler acts."""

    stabilization_s = key(
        read.duration_at_most(read.duration, autoscale.STABILIZATION_S_MAX), None, name="stabilization"
    )
    """How long a change must be recommended before it is applied. Default: 0s up, 300s down."""
    policies = key(_read_scale_policies, None, nested_fields=ScalePolicyFields, path_suffix="[]")
    """The maximum change per period. Default: 100 percent in 15 s, or 4 tasks if that is more when scaling up."""
    select = key(read.one_of(*SelectPolicy), SelectPolicy.MAX)
    """Which policy applies: `max` (the largest change, the default), `min`, or `disabled` (no change)."""

    def rules(self, defaults: ScalingRules) -> ScalingRules:
        """Build the scaling rules, taking unset values from `defaults`."""
        overrides = {"stabilization_s": self.stabilization_s, "policies": self.policies, "select": self.select}
        return defaults.model_copy(update={name: value for name, value in overrides.items() if value is not None})


class AutoscaleFields(ConvertibleMapping[Autoscale]):
    """The keys of `x-swarmlet.autoscale`."""

    replicas_min = key(read.integer(1, REPLICAS_MAX), 1, name="min")
    """The minimum replica count. Default: 1."""
    replicas_max = required_key(read.integer(1, REPLICAS_MAX), "10", name="max")
    """The maximum replica count. Required."""
    cpu_percent = key(_read_utilization_percent, 0, name="cpu")
    """The target average CPU usage, such as `70%`, relative to the `cpus` reservation, or to the limit if there is no
    reservation.
    """
    memory_percent = key(_read_utilization_percent, 0, name="memory")
    """The same for memory."""
    metrics = key(_read_metrics, (), nested_fields=AutoscaleMetricFields, path_suffix="[]")
    """Targets for custom metrics."""
    tolerance = key(read.decimal(1), 0.1)
    """The relative deviation from the target that causes no scaling. Default: `0.1`."""
    scale_up = nested_key(ScalingRulesFields)
    """Limits on scaling up."""
    scale_down = nested_key(ScalingRulesFields)
    """Limits on scaling down."""

    def to_value(self) -> Autoscale:
        """Build the autoscaling settings, which need valid bounds and at least one metric."""
        if self.replicas_min > self.replicas_max:
            problem = f"max is {self.replicas_max} and min is {self.replicas_min}"
            raise compose_error_at(self.node, f"{problem}, write a max that is at least min")
        if not any(map(self.has_key, ("cpu", "memory", "metrics"))):
            raise self.missing_key_error("has no metric to scale on, write 'cpu: 70%', 'memory: 80%' or 'metrics:'")
        scale_up = self.scale_up.rules(autoscale.SCALE_UP)
        scale_down = self.scale_down.rules(autoscale.SCALE_DOWN)
        return self.build_model(Autoscale, scale_up=scale_up, scale_down=scale_down)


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
    prefer = key(read.one_of(*Locality), None)
    """Prefer tasks on the `node` that the client connected to, in its `zone`, or `near` it, while one of them responds.

    `any` ignores where tasks run. Default: `near` if no other key of `balance` is set.
    """
    sticky = key(read.boolean, False)
    """Send all connections and UDP flows from one address to the same task, until tasks are added or removed."""
    slow_start_s = key(read.duration_at_most(read.duration, SLOW_START_S_MAX), 0.0, name="slow_start")
    """The period over which a new task's share of traffic grows from almost zero to full."""
    method = key(read.one_of(*BalancingMethod), BalancingMethod.LEAST_CONNECTIONS)
    """`least-connections` (the default) or `round-robin`."""
    weight_label = key(read.string, "")
    """A node label whose numeric value is the weight of each task on that node.

    Without a positive number, the weight is 1.
    """

    def check(self) -> None:
        """Reject a balancing method if sessions are sticky by client address."""
        if self.sticky:
            self.report_error("method", "does not apply when the client IP selects the task, remove this or 'sticky'")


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
    environment = key(_read_rehearsal_environment, EMPTY, normalize=assignments_to_mapping)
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
    """Services of a stack with the same [pod](../guides/pods.md) name share a network namespace.

    Their tasks with the same number run on one node and reach each other on localhost. They must have the same replica
    count and use different ports.
    """
    health = key(HealthProbeFields.read, None)
    """A health probe that the node runs, in place of a command in the container.

    It uses the timings of `healthcheck`.
    """
    readiness = key(ReadinessProbeFields.read, None)
    """A readiness probe. A task that fails it gets no connections but is not restarted."""
    max_unavailable = key(_read_max_unavailable, MaxUnavailable())
    """The disruption budget: how many tasks may be unavailable at once because of drains, moves and updates.

    A number, or a percentage of the replicas such as 25%, rounded up. Default: 1.
    """
    exclusive = key(read.boolean, False)
    """Run at most one task at any time, even during a network partition.

    The task runs only while its node holds a lease. Nodes need a static busybox (Debian's busybox-static).
    """
    lease_s = key(read.lease_duration, LEASE_S, name="lease")
    """The [lease](../concepts/failure-handling.md#leases) of an exclusive service or of a volume's only writer, from 8s
    to 30s (the default). A shorter one fails over sooner, but stops the task during shorter network outages.
    """
    replace_after_s = key(read.duration, None, name="replace_after")
    """How long a node may be [silent](../concepts/failure-handling.md#silent-nodes) before its tasks of this service
    are replaced. Default: `scheduling.replace_after` (20s).
    """
    pin_to_data = key(read.boolean, True)
    """`false` lets tasks start on a node that lacks their volumes and host paths.

    Use it if the data is disposable or identical on every node. By default, each replica [waits for the node with its
    data](../concepts/data.md).
    """
    volume_mode = key(read.one_of(*VolumeMode), None)
    """How [several replicas](#several-replicas-and-one-volume) use the service's writable volumes and host paths.

    `shared` gives all of them the same volume, and `per-replica` gives each its own. There is no default.
    """
    on_crash_loop = key(read.one_of(*CrashLoopAction), CrashLoopAction.PARK)
    """`park` (the default), `page` or `rollback`. See [crash loops](../guides/alerts.md#crash-loops)."""
    rollout = nested_key(RolloutFields)
    """[Rollout](../guides/rollouts.md) settings, in addition to `deploy.update_config`."""
    rehearsal = key(RehearsalFields.read, None)
    """How the service differs in a [rehearsal](../guides/rehearsing.md#reach-the-outside), under both releases."""
    auto_update = key(read_auto_update, None)
    """The largest [update](../guides/updates.md) that is applied by itself: `off`, `digest`, `patch` or `minor`.

    Default: the stack's `x-swarmlet.auto_update`.
    """
    autoscale = key(AutoscaleFields.read, None)
    """Adjust the replica count to the load, like the Kubernetes HPA.

    `deploy.replicas` is the initial count. See [Autoscaling](../guides/autoscaling.md).
    """
    job = nested_key(JobFields)
    """Run the service to completion, as a [job](../guides/jobs.md)."""
    priority = key(read.integer(-PRIORITY_MAX, PRIORITY_MAX), 0)
    """-1000 to 1000. Default: 0.

    A task that does not fit [preempts](../guides/scheduling.md#set-priorities-and-preemption) as few lower-priority
    tasks as necessary.
    """
    placement = nested_key(ExtensionPlacementFields)
    """Placement rules that Compose cannot express."""
    tolerations = list_key(TolerationFields.read)
    """Node taints that the tasks tolerate. All specified fields must match."""
    ingress = list_key(RouteFields, short="host", allow_single=True)
    """HTTP and HTTPS routes to the service, served by every node: a host name, a mapping, or a list of these.

    See [Ingress](../guides/ingress.md).
    """
    middlewares = key(read_shared_middlewares, EMPTY, nested_fields=SharedMiddlewareFields, path_suffix=".*")
    """[Ingress middlewares](../guides/ingress.md#share-middlewares) that the routes of all stacks can use, by name."""
    scale_to_zero = key(ScaleToZeroFields, None)
    """[Stop all tasks while the service is idle](../guides/service-discovery.md#scale-to-zero).

    The first connection or datagram to its name or a published port starts them and waits for one. A DNS lookup also
    starts them.
    """
    proxy_protocol = key(list_reader(read.port_number), ())
    """Container ports that expect a PROXY protocol (version 2) header, such as `[80]`."""
    balance = key(LoadBalancingFields.read, Balancing())
    """[Load balancing](../guides/service-discovery.md#configure-load-balancing) settings.

    Default: least connections among the nearest tasks.
    """
    connections = nested_key(ConnectionFields)
    """[Limits and timeouts](../guides/service-discovery.md#set-connection-limits-and-timeouts) for connections to the
    service's name and published ports.
    """
    allow_from = list_key(CallerFields.read, short=read_allowed_caller, keep_empty_string=True)
    """The [clients that may connect](../guides/service-discovery.md#restrict-callers) by name or to published ports;
    all others are refused. A list of services (`web` or `STACK.NAME`), addresses (`10.0.0.0/8`) or mappings. A task's
    own node is always allowed.
    """
    allow_to_nodes = key(list_reader(read.port_number), ())
    """TCP and UDP ports that the tasks [may reach on every node](../guides/service-discovery.md#allow-access-to-nodes),
    even though no service publishes them.
    """
