"""Parse a service's `x-swarmlet` extension (rollouts, jobs, autoscaling and more) and `deploy.update_config`.

If `update_config` is present, Compose's defaults apply: stop-first, one task at a time, pause on failure. Without it, a
service is updated start-first, a third at a time, and rolled back on failure.

A service is a job if it has `job:` or its `deploy.mode` is `replicated-job` or `global-job`. As in Docker Swarm,
`deploy.replicas` sets the number of completions and `restart_policy` the number of retries, unless `job:` sets them. A
node never restarts a job's task itself.
"""

import re
from itertools import pairwise

from swarmlet.errors import shown
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.service import autoscale
from swarmlet.model.service.autoscale import Autoscale, PrometheusMetric, ScalePolicy, ScalingRules, Select
from swarmlet.model.service.balancing import Balancing, BalancingMethod, Nearness
from swarmlet.model.service.job import COMPLETIONS_MAX, HISTORY_MAX, RETRIES_MAX, Concurrency, JobPolicy
from swarmlet.model.service.placement import PRIORITY_MAX
from swarmlet.model.service.rollout import (
    CANARY_STEPS_MAX,
    Canary,
    CanaryAnalysis,
    FailureAction,
    Order,
    RolloutPolicy,
    UpdatePolicy,
)
from swarmlet.model.service.schedule import schedule_of, time_zones
from swarmlet.model.spec import REPLICAS_MAX, CrashLoopAction, MaxUnavailable, Mode, RestartCondition, RestartPolicy
from swarmlet.workloads.compose import scalars as read
from swarmlet.workloads.compose.keys import EMPTY, Fields, Section, each, items, key, needed, part
from swarmlet.workloads.compose.marks import Mapping, Node
from swarmlet.workloads.compose.reading import StackReading, refused
from swarmlet.workloads.compose.service.callers import CallerFields, caller
from swarmlet.workloads.compose.service.health import HealthProbe, Readiness, http_path
from swarmlet.workloads.compose.service.ingress import REQUESTS_MAX, RouteFields
from swarmlet.workloads.compose.service.placement import OurPlacement, TolerationFields

TARGET_MAX = 1e9
IDLE_S_MIN = 5.0
SLOW_START_S_MAX = DRAIN_S_MAX = 3600.0
CONNECTIONS_MAX = 1_000_000
_STEP = read.percentage(1, 100, "a share of the tasks from 1% to 100%, like 10%")
_SHARE = read.percentage(1, 1_000, "a share of the reservation like 70%")
_METRIC = r"[a-zA-Z_:][a-zA-Z0-9_:]{0,199}"
_METRIC_NAME = read.matching(_METRIC, "is no metric's name, write one like http_requests_total")
_LABEL_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]{0,99}")
_POD = read.matching(NAME_PATTERN, "is no name for a pod, write lower-case letters, digits, - and _, like front")
_ROLLOUT = RolloutPolicy()
_ANALYSIS = CanaryAnalysis()
_JOB = JobPolicy()
_number = read.integer(0, HISTORY_MAX)


class UpdateConfig(Section[UpdatePolicy]):
    """The keys of `deploy.update_config`, which controls rolling updates."""

    model = UpdatePolicy
    order = key(read.one_of(Order.START_FIRST, Order.STOP_FIRST), Order.STOP_FIRST)
    parallelism = key(read.integer(0, REPLICAS_MAX), 1)
    delay_s = key(read.duration, 0.0, name="delay")
    monitor_s = key(read.duration, 0.0, name="monitor")
    failure_ratio_max = key(read.decimal(1), 0.0, name="max_failure_ratio")
    failure_action = key(read.one_of(*sorted(FailureAction)), FailureAction.PAUSE)


class RollbackConfig(UpdateConfig):
    """The keys of `deploy.rollback_config`. A failed rollback cannot itself be rolled back."""

    failure_action = key(read.one_of(FailureAction.CONTINUE, FailureAction.PAUSE), FailureAction.PAUSE)


def _steps(node: Node) -> tuple[int, ...]:
    step_nodes = read.sequence(node).items
    if not 1 <= len(step_nodes) <= CANARY_STEPS_MAX:
        raise refused(node, f"has {len(step_nodes)} steps, write 1 to {CANARY_STEPS_MAX}, like [10%, 50%]")
    steps = tuple(map(_STEP, step_nodes))
    if any(step >= next_step for step, next_step in pairwise(steps)):
        raise refused(node, "must rise from step to step, write them like [10%, 50%]")
    return steps


def _error_rate(node: Node) -> float:
    remedy = "is no share of the requests, write one from 0% to 100%, like 0.5%"
    return float(read.checked(node, read.text(node), r"(100|[0-9]{1,2}(\.[0-9]{1,4})?) ?%", remedy).removesuffix("%"))


def _percentile(node: Node) -> float:
    remedy = "is no percentile, write one from 50 to 100, like 99.9"
    return float(read.checked(node, read.text(node), r"100|[5-9][0-9](\.[0-9]{1,4})?", remedy))


class AnalysisFields(Section[CanaryAnalysis]):
    """The error rate and latency thresholds under `x-swarmlet.rollout.canary.analysis`."""

    model = CanaryAnalysis
    error_percent_max = key(_error_rate, _ANALYSIS.error_percent_max, name="max_error_rate")
    latency_s_max = key(read.positive_duration, _ANALYSIS.latency_s_max, name="max_latency")
    percentile = key(_percentile, _ANALYSIS.percentile)
    requests_min = key(read.integer(1, REQUESTS_MAX), _ANALYSIS.requests_min, name="min_requests")

    def check(self) -> None:
        """Reject a latency percentile without a latency limit."""
        if not self.has("max_latency"):
            self.refuse("percentile", "only means something beside a limit, write 'max_latency: 500ms' or remove this")


class CanaryFields(Section[Canary]):
    """The keys of `x-swarmlet.rollout.canary`."""

    model = Canary
    steps = needed(_steps, "[10%, 50%]")
    hold_s = key(lambda node: None if read.text(node) == "manual" else read.duration(node), None, name="hold")
    analysis = key(AnalysisFields.read, None)


class RolloutFields(Fields):
    """The keys of `x-swarmlet.rollout`."""

    blue_green = key(lambda node: read.one_of("rolling", "blue-green")(node) == "blue-green", False, name="strategy")
    canary = key(CanaryFields.read, None)
    patience_s = key(read.duration, _ROLLOUT.patience_s, name="patience")
    deadline_s = key(read.positive_duration, _ROLLOUT.deadline_s, name="deadline")

    def check(self) -> None:
        """Reject canary steps in a blue-green rollout."""
        if self.canary is not None and self.blue_green:
            message = "is blue-green, which switches all at once, and has canary steps: remove one of the two"
            raise refused(self.node, message)

    def policy(self, update: UpdatePolicy | None, rollback: UpdatePolicy | None) -> RolloutPolicy:
        """Build the rollout policy from these keys and the update and rollback settings of `deploy`."""
        return self.built(RolloutPolicy, update=update or _ROLLOUT.update, rollback=rollback)


class HistoryFields(Fields):
    """The numbers of succeeded and failed job runs to keep (`x-swarmlet.job.history`)."""

    succeeded = key(_number, _JOB.history_succeeded)
    failed = key(_number, _JOB.history_failed)


def _history(node: Node, reading: StackReading) -> tuple[int, int]:
    """Parse the numbers of succeeded and failed runs to keep. A single number applies to both."""
    if not isinstance(node, Mapping):
        return _number(node), _number(node)
    history = HistoryFields(node, reading)
    return history.succeeded, history.failed


def _schedule(node: Node) -> str:
    read.understood(node, schedule_of, read.string(node), "UTC")
    return read.string(node)


def _time_zone(node: Node) -> str:
    zone = read.string(node)
    read.understood(node, schedule_of, "@daily", zone)
    if zone not in time_zones():
        raise refused(node, f"{shown(zone)} may be another time on each node, write one like UTC or Europe/Berlin")
    return zone


class JobFields(Fields):
    """The keys of `x-swarmlet.job`."""

    completions = key(read.integer(1, COMPLETIONS_MAX), None)
    parallelism = key(read.integer(1, COMPLETIONS_MAX), 0)
    retries = key(read.integer(0, RETRIES_MAX), None)
    backoff_s = key(read.duration, _JOB.backoff_s, name="backoff")
    deadline_s = key(read.positive_duration, 0.0, name="deadline")
    schedule = key(_schedule, "")
    time_zone = key(_time_zone, _JOB.time_zone)
    concurrency = key(read.one_of(*Concurrency), _JOB.concurrency)
    history = key(_history, (_JOB.history_succeeded, _JOB.history_failed), below=HistoryFields)

    def check(self) -> None:
        """Reject keys that only apply to scheduled jobs if there is no schedule."""
        if not self.has("schedule"):
            for name in ("time_zone", "concurrency"):
                message = "only means something beside a schedule, write 'schedule: \"30 2 * * *\"' or remove this"
                self.refuse(name, message)

    def policy(self, mode: Mode, replicas: int | None, restart: RestartPolicy | None) -> JobPolicy:
        """Build the job policy, taking defaults from the service's `replicas` and `restart` (None if unset)."""
        if self.completions is not None and mode is Mode.GLOBAL:
            message = "a global job is done once on every node, remove this or write 'mode: replicated-job'"
            self.refuse("completions", message)
        elif self.completions is not None and replicas not in (None, self.completions):
            self.refuse("completions", "says something else than replicas, remove one of the two")
        succeeded, failed = self.history
        return self.built(
            JobPolicy,
            completions=self.completions or replicas or 1,
            retries=_retries(restart) if self.retries is None else self.retries,
            history_succeeded=succeeded,
            history_failed=failed,
        )


def _retries(restart: RestartPolicy | None) -> int:
    if restart is None:
        return _JOB.retries
    if restart.condition is RestartCondition.NEVER:
        return 0
    return min(restart.attempts_max, RETRIES_MAX) or _JOB.retries


def _target_average(node: Node) -> float:
    target = read.decimal(TARGET_MAX)(node)
    if not target:
        raise refused(node, "cannot be 0, write what one task may have, like 10")
    return target


def _labels(node: Node) -> dict[str, str]:
    labels: dict[str, str] = {}
    for pair in read.pairs(node):
        if not _LABEL_NAME.fullmatch(pair.name) or pair.value is None:
            raise refused(pair.node, f"{shown(pair.name)} is no label, write NAME: value")
        labels[pair.name] = pair.value
    return labels


class Prometheus(Section[PrometheusMetric]):
    """The keys of a Prometheus metric that the autoscaler scrapes from each task."""

    model = PrometheusMetric
    port = needed(read.port_number, "9100")
    path = key(http_path, "/metrics")
    name = needed(_METRIC_NAME, "http_requests_total")
    labels = key(_labels, EMPTY)
    target_average = needed(_target_average, "10")


class Metric(Section[PrometheusMetric]):
    """An item of `x-swarmlet.autoscale.metrics`."""

    prometheus = needed(Prometheus.read, "{port: 9100, name: …, target_average: 10}")


def _metrics(node: Node, reading: StackReading) -> tuple[PrometheusMetric, ...]:
    if len(read.sequence(node).items) > autoscale.METRICS_MAX:
        remedy = "each of which is asked of every task: write fewer"
        raise refused(node, f"has more than {autoscale.METRICS_MAX} metrics, {remedy}")
    if not read.sequence(node).items:
        raise refused(node, "is empty, write '- prometheus: {port: 9100, name: …, target_average: 10}' or remove it")
    return each(Metric.read)(node, reading)


class Policy(Section[ScalePolicy]):
    """The keys of a scaling policy, which limits the change in replicas per period."""

    percent = key(read.integer(1, 10_000), 0)
    tasks = key(read.integer(1, REPLICAS_MAX), 0)
    period_s = key(read.at_most(read.positive_duration, autoscale.PERIOD_S_MAX), 15.0, name="period")

    def meaning(self) -> ScalePolicy:
        """Build the scaling policy, which must set either `percent` or `tasks`."""
        if self.has("percent") == self.has("tasks"):
            raise self.lack("must say one of the two, write 'percent: 100' or 'tasks: 4'")
        return self.built(ScalePolicy)


def _policies(node: Node, reading: StackReading) -> tuple[ScalePolicy, ...]:
    count, most = len(read.sequence(node).items), autoscale.POLICIES_MAX
    if not 1 <= count <= most:
        raise refused(node, f"has {count} policies, write 1 to {most}, like '- {{tasks: 4, period: 15s}}'")
    return each(Policy.read)(node, reading)


class Pace(Fields):
    """The keys of `scale_up` or `scale_down`, which control how fast the autoscaler acts."""

    stabilization_s = key(read.at_most(read.duration, autoscale.STABILIZATION_S_MAX), None, name="stabilization")
    policies = key(_policies, None, below=Policy, suffix="[]")
    select = key(read.one_of(*Select), Select.MAX)

    def rules(self, defaults: ScalingRules) -> ScalingRules:
        """Build the scaling rules, taking unset values from `defaults`."""
        overrides = {"stabilization_s": self.stabilization_s, "policies": self.policies, "select": self.select}
        return defaults.model_copy(update={name: value for name, value in overrides.items() if value is not None})


class AutoscaleFields(Section[Autoscale]):
    """The keys of `x-swarmlet.autoscale`."""

    replicas_min = key(read.integer(1, REPLICAS_MAX), 1, name="min")
    replicas_max = needed(read.integer(1, REPLICAS_MAX), "10", name="max")
    cpu_percent = key(_SHARE, 0, name="cpu")
    memory_percent = key(_SHARE, 0, name="memory")
    metrics = key(_metrics, (), below=Metric, suffix="[]")
    tolerance = key(read.decimal(1), 0.1)
    scale_up = part(Pace)
    scale_down = part(Pace)

    def meaning(self) -> Autoscale:
        """Build the autoscaling settings, which need valid bounds and at least one metric."""
        least, most = self.replicas_min, self.replicas_max
        if most < least:
            raise refused(self.node, f"max is {most} and min is {least}, write a max that is at least min")
        if not any(map(self.has, ("cpu", "memory", "metrics"))):
            raise self.lack("has nothing to go by, write 'cpu: 70%', 'memory: 80%' or 'metrics:'")
        scale_up, scale_down = self.scale_up.rules(autoscale.SCALE_UP), self.scale_down.rules(autoscale.SCALE_DOWN)
        return self.built(Autoscale, scale_up=scale_up, scale_down=scale_down)


def _max_unavailable(node: Node) -> MaxUnavailable:
    if not read.text(node).endswith("%"):
        return MaxUnavailable(count=read.integer(0, REPLICAS_MAX)(node))
    percent = read.percentage(0, 100, "a number of tasks, or a share from 0% to 100%")(node)
    return MaxUnavailable(percent=percent) if percent else MaxUnavailable(count=0)


class ScaleToZero(Fields):
    """The keys of `x-swarmlet.scale_to_zero`."""

    idle_s = key(read.at_least(read.duration, IDLE_S_MIN), 600.0, name="idle")


class Balance(Section[Balancing]):
    """The load balancing keys under `x-swarmlet.balance`."""

    model = Balancing
    prefer = key(read.one_of(*Nearness), None)
    sticky = key(read.boolean, False)
    slow_start_s = key(read.at_most(read.duration, SLOW_START_S_MAX), 0.0, name="slow_start")
    method = key(read.one_of(*BalancingMethod), BalancingMethod.LEAST_CONNECTIONS)
    weight_label = key(read.string, "")

    def check(self) -> None:
        """Reject a balancing method if sessions are sticky by client address."""
        if self.sticky:
            self.refuse("method", "has no say where the client's address decides, remove this or 'sticky'")


class ConnectionFields(Fields):
    """The connection limits and timeouts under `x-swarmlet.connections`."""

    count_max = key(read.integer(1, CONNECTIONS_MAX), 0, name="max")
    idle_s = key(read.at_least(read.duration, 1.0), 0.0, name="idle")
    udp_idle_s = key(read.at_least(read.duration, 1.0), 0.0, name="udp_idle")
    drain_s = key(read.at_most(read.positive_duration, DRAIN_S_MAX), 0.0, name="drain")


class Extension(Fields):
    """The keys of a service's `x-swarmlet` section, for features that Compose lacks."""

    pod = key(_POD, "")
    health = key(HealthProbe.read, None)
    readiness = key(Readiness.read, None)
    max_unavailable = key(_max_unavailable, MaxUnavailable())
    exclusive = key(read.boolean, False)
    pin_to_data = key(read.boolean, True)
    on_crash_loop = key(read.one_of(*CrashLoopAction), CrashLoopAction.PARK)
    rollout = part(RolloutFields)
    autoscale = key(AutoscaleFields.read, None)
    job = part(JobFields)
    priority = key(read.integer(-PRIORITY_MAX, PRIORITY_MAX), 0)
    placement = part(OurPlacement)
    tolerations = items(TolerationFields.read)
    ingress = items(RouteFields, short="host", or_one=True)
    scale_to_zero = key(ScaleToZero, None)
    proxy_protocol = key(each(read.port_number), ())
    balance = key(Balance.read, Balancing())
    connections = part(ConnectionFields)
    allow_from = items(CallerFields.read, short=caller, means_empty=True)
    allow_to_nodes = key(each(read.port_number), ())
