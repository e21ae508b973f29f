"""Export a pod's controller, autoscaler and disruption budget, with notes that warn the user about differences.

The controller is normally a Deployment. A global service becomes a DaemonSet. A service that is exclusive, has volumes
of its own or uses its slot becomes a StatefulSet, which never runs two pods with the same name. Its pods are numbered
from 1, like slots. Services that run to completion become a Job (see `jobs`).
"""

from swarmlet.features.kubernetes.core.document import (
    BREAKS,
    LOSES_PROTECTION,
    Document,
    ceil_seconds,
    format_milli_quantity,
    omit_empty,
)
from swarmlet.features.kubernetes.core.jobs import build_job_manifest, build_run_to_completion_job
from swarmlet.features.kubernetes.core.pod import uses_slot
from swarmlet.features.kubernetes.core.pod_groups import PodGroup, PodMember
from swarmlet.features.kubernetes.core.storage import PodVolumes
from swarmlet.model.service.autoscale import Autoscale, PrometheusMetric
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import RestartCondition, ServiceMode

REVISION_HISTORY_LIMIT = 10
_AUTOSCALE_KEY = "x-swarmlet.autoscale"


def select_workload_kind(storage: PodVolumes) -> str:
    """Return the kind of controller for a pod whose volumes have been collected. `Job` includes CronJobs."""
    group = storage.group
    if group.is_job:
        return "Job"
    if group.primary_member.spec.mode is ServiceMode.GLOBAL:
        return "DaemonSet"

    templates = [member.spec.template for member in group.members]
    if storage.claim_templates or any(template.exclusive or uses_slot(template) for template in templates):
        return "StatefulSet"
    # A single pod with a claim is safest in a StatefulSet, which never runs two copies of it. But a StatefulSet
    # overrides an explicit host name, by which programs such as RabbitMQ find their data.
    has_hostname = any(template.options.hostname for template in templates)
    return "StatefulSet" if storage.has_single_writer and not has_hostname else "Deployment"


def build_workload_manifest(storage: PodVolumes, pod: Document, kind: str) -> Document:
    """Build the Deployment, DaemonSet, StatefulSet or Job manifest that runs a pod template."""
    group = storage.group
    primary = storage.group.primary_member
    spec = primary.spec
    names = primary.names
    update = primary.spec.rollout.update
    if spec.job is not None:
        return build_job_manifest(primary, spec.job, pod)
    if group.runs_to_completion:
        return build_run_to_completion_job(group, pod)
    _note_restarts(group)

    # The pod keeps running. Build the spec fields that differ between the three kinds of controller.
    kind_fields: Document
    if kind == "DaemonSet":
        # By default, swarmlet updates a third of the replicas at a time. A parallelism of 0 means all at once.
        batch_size = "34%" if update.parallelism is None else update.parallelism or "100%"
        kind_fields = {"updateStrategy": _build_rolling_strategy(update, batch_size)}
    elif kind == "StatefulSet":
        message = "a StatefulSet updates one pod at a time, and replaces those of a lost node only once it is deleted"
        primary.notes.add("deploy", message)
        kind_fields = {
            "replicas": None if spec.autoscale else spec.replicas,
            "serviceName": group.regular_members[0].names.name,
            "ordinals": {"start": 1},  # like swarmlet's replica numbers
            "podManagementPolicy": "Parallel",  # the first member of a cluster is not ready without the others
            "volumeClaimTemplates": list(storage.claim_templates.values()),
        }
    else:
        kind_fields = _build_deployment_fields(primary, storage.has_single_writer)

    _note_rollout(primary)
    return names.build_manifest(
        f"apps/v1 {kind}",
        **kind_fields,
        selector={"matchLabels": names.pod_selector()},
        minReadySeconds=ceil_seconds(update.batch_monitor_s) or None,
        revisionHistoryLimit=REVISION_HISTORY_LIMIT,
        template=pod,
    )


def _build_deployment_fields(primary: PodMember, has_single_writer: bool) -> Document:
    """Return the spec fields that only a Deployment has. `has_single_writer` means one pod with a claim."""
    spec = primary.spec
    rollout = primary.spec.rollout
    message = "needs a Deployment, where a deleted pod and its replacement may briefly write to the same volume"
    # A single pod with a claim is exported as a StatefulSet unless it sets `hostname`. So the note names that key.
    primary.notes.add_if(has_single_writer, "hostname", message, LOSES_PROTECTION)
    batch_size = rollout.update.max_parallel_updates(max(spec.replicas, 1))
    # Kubernetes requires a deadline above `minReadySeconds`.
    deadline_s = max(ceil_seconds(rollout.deadline_s, 1), ceil_seconds(rollout.update.batch_monitor_s) + 1)
    return {
        # Omit `replicas` when autoscaling, so that `kubectl apply` does not reset the autoscaler's count.
        "replicas": None if spec.autoscale else spec.replicas,
        "strategy": {"type": "Recreate"} if has_single_writer else _build_rolling_strategy(rollout.update, batch_size),
        "progressDeadlineSeconds": deadline_s,
    }


def _build_rolling_strategy(update: UpdatePolicy, batch_size: int | str) -> Document:
    """Build a rolling update that starts new pods first (surge) or stops old pods first, as the service specifies."""
    surge, unavailable = (batch_size, 0) if update.order is UpdateOrder.START_FIRST else (0, batch_size)
    return {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}


def _note_restarts(group: PodGroup) -> None:
    """Warn about restart policies that a long-running workload cannot express, since it always restarts its pods."""
    for member in group.init_members:
        explanation = (
            "it runs to completion and others depend on it, so it becomes an init container: it runs in each new "
            "pod before the others"
        )
        member.notes.add("restart", f"{explanation}, and again until it succeeds")
    for member in group.regular_members:
        restart = member.spec.template.restart
        # The other conditions differ only for a task that succeeds, which a server does not do.
        is_never_restarted = restart.condition is RestartCondition.NEVER
        member.notes.add_if(is_never_restarted, "restart", "its pods are restarted whenever they exit")
        member.notes.add_if(restart.attempts_max, "deploy.restart_policy.max_attempts", "restarts are unlimited")


def _note_rollout(primary: PodMember) -> None:
    """Warn about each rollout setting that Kubernetes' controllers do not support."""
    policy = primary.spec.rollout
    update = primary.spec.rollout.update
    notes = primary.notes
    key = "deploy.update_config"
    rolls_back = update.failure_action is FailureAction.ROLLBACK
    notes.add_if(
        update.delay_s, f"{key}.delay", "has no Kubernetes equivalent: `monitor` is the nearest (minReadySeconds)"
    )
    notes.add_if(
        update.failure_ratio_max,
        f"{key}.max_failure_ratio",
        "has no Kubernetes equivalent: a rollout waits for every pod",
    )
    notes.add_if(rolls_back, f"{key}.failure_action", "there is no automatic rollback: use kubectl rollout undo")
    notes.add_if(update.failure_action is FailureAction.CONTINUE, f"{key}.failure_action", "a failed rollout stalls")
    has_grace_period = policy.failure_grace_period_s != RolloutPolicy().failure_grace_period_s
    notes.add_if(has_grace_period, "x-swarmlet.rollout", "a rollout fails only at its deadline")
    notes.add_if(policy.rollback, "deploy.rollback_config", "a rollback uses the same settings as a rollout")
    notes.add_if(policy.canary, "x-swarmlet.rollout.canary", "requires an additional controller")
    notes.add_if(policy.blue_green, "x-swarmlet.rollout", "blue-green requires an additional controller")


def build_autoscaler_manifests(group: PodGroup, kind: str) -> list[Document]:
    """Return a list with the HorizontalPodAutoscaler manifest, or an empty list if the pod is not autoscaled."""
    spec = group.primary_member.spec
    names = group.primary_member.names
    notes = group.primary_member.notes
    scaling = spec.autoscale
    if scaling is None or spec.mode is ServiceMode.GLOBAL:
        return []
    if group.is_job:
        notes.add(_AUTOSCALE_KEY, "a Job cannot be autoscaled")
        return []

    for metric in scaling.metrics:
        message = f"let Prometheus scrape :{metric.port}{metric.path} through the NetworkPolicy, and install an adapter"
        notes.add(f"{_AUTOSCALE_KEY}.metrics", message, BREAKS)

    autoscaler = names.build_manifest(
        "autoscaling/v2 HorizontalPodAutoscaler",
        scaleTargetRef={"apiVersion": "apps/v1", "kind": kind, "name": names.name},
        minReplicas=scaling.replicas_min,
        maxReplicas=scaling.replicas_max,
        metrics=_build_autoscaler_metrics(scaling),
        # The tolerance and the rate limit are Kubernetes' defaults.
        behavior={"scaleDown": {"stabilizationWindowSeconds": ceil_seconds(scaling.stabilization_s)}},
    )
    return [autoscaler]


def _build_autoscaler_metrics(scaling: Autoscale) -> list[Document]:
    metrics: list[Document] = []
    for name, percent in (("cpu", scaling.cpu_percent), ("memory", scaling.memory_percent)):
        if percent:
            target = {"type": "Utilization", "averageUtilization": percent}
            metrics.append({"type": "Resource", "resource": {"name": name, "target": target}})
    return metrics + [_build_pods_metric(metric) for metric in scaling.metrics]


def _build_pods_metric(metric: PrometheusMetric) -> Document:
    selector = {"matchLabels": metric.labels} if metric.labels else None
    target = {"type": "AverageValue", "averageValue": format_milli_quantity(round(metric.target_average * 1000))}
    return {"type": "Pods", "pods": {"metric": omit_empty(name=metric.name, selector=selector), "target": target}}


def build_disruption_budgets(group: PodGroup) -> list[Document]:
    """Return a list with the PodDisruptionBudget manifest, or an empty list if none is useful.

    With a single replica, a budget could do nothing but block drains. The pods of a Job serve no traffic, and are
    replaced anyway.
    """
    spec = group.primary_member.spec
    names = group.primary_member.names
    if group.is_job or spec.mode is ServiceMode.GLOBAL or (spec.replicas < 2 and spec.autoscale is None):
        return []
    budget = spec.max_unavailable
    limit = f"{budget.percent}%" if budget.percent else budget.count
    selector = {"matchLabels": names.pod_selector()}
    return [names.build_manifest("policy/v1 PodDisruptionBudget", maxUnavailable=limit, selector=selector)]
