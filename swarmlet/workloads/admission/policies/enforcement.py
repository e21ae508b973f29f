"""Enforce security policies: resolve a stack's policy, find violations and reject changes.

- A service is checked in full when it is new, changed or scaled up, whoever initiates that.
- Running services may continue: restarts, secret rotation, replacement tasks, job runs, scale-downs and unchanged
  deploys are not checked.
- Nothing is rejected until all nodes can store policies, because no exception could be granted. A new cluster without a
  feature level uses `baseline`.
"""

import shlex
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property

from msgspec import Struct

from swarmlet.model.backups import RESTORE_TESTS
from swarmlet.model.clone_purposes import find_governing_stack
from swarmlet.model.ids import ServiceId, stack_of
from swarmlet.model.objects import SERVICES
from swarmlet.model.policy import (
    CLUSTER_SCOPE,
    IMAGE_BYTES_MAX,
    POLICIES,
    STATE_BYTES_MAX,
    TASKS_MAX,
    PolicyException,
    SecurityLevel,
    SecurityPolicy,
)
from swarmlet.model.revision_links import link_service_revisions
from swarmlet.model.spec import MountKind, ServiceSpec, StackSpec, get_autoscale_settings
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.change import EMPTY_ADMISSION_CONTEXT, AdmissionContext, AdmissionReview
from swarmlet.workloads.admission.policies.host_paths import (
    HOST_PATHS,
    find_outermost_prefix,
    is_data_path,
)
from swarmlet.workloads.admission.policies.inheritance import add_inherited_restrictions, find_inherited_restrictions
from swarmlet.workloads.admission.policies.requirements import (
    REGISTRIES,
    REQUIREMENTS,
    SIGNATURE,
    VULNERABILITIES,
    check_allowed_registries,
    check_image_signature,
)
from swarmlet.workloads.admission.policies.standards import (
    HOST_PORTS,
    LEVELS,
    RESTRICTED,
    RuleViolation,
    check_extra_hosts,
    host_path_of,
)
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind

BUILT_IN_RULES = (*RESTRICTED, *REQUIREMENTS, REGISTRIES, SIGNATURE, VULNERABILITIES)


class PolicyFinding(Struct, frozen=True):
    """A service's violation of a policy rule, with any exception granted for it."""

    service: ServiceId
    rule: str
    key: str
    """The offending key in the service's Compose definition."""
    message: str
    exception: PolicyException | None
    """The matching exception that expires last. It may have expired already."""
    host_path: str = ""
    """The host path that an admin could allow for the stack to resolve the violation. Empty if there is none."""

    def is_allowed(self, now: float) -> bool:
        """Return whether an unexpired exception covers this violation."""
        return self.exception is not None and now < self.exception.ends_at

    def to_refusal(self, command: str) -> AdmissionRefusal:
        """Build the admission refusal for this violation, given the command that allows it."""
        expiry_note = f" The exception of {self.exception.owner} has ended." if self.exception else ""
        explanation = f"'{self.service}' breaks the policy rule {self.rule}: {self.message}.{expiry_note}"
        explanation += f" An admin can allow it: {command}"
        violation = self.message.rsplit("; ", 1)[0]  # without the remedy
        return AdmissionRefusal(
            f"policy:{self.rule}",
            SERVICES + self.service,
            explanation,
            key=self.key,
            allow_command=command,
            violation=violation,
        )


def stored_policy(state: ClusterState, scope: str) -> SecurityPolicy:
    """Return the policy stored for a stack or the cluster, or an empty one."""
    stored = state.tables[POLICIES].objects.get(scope)
    return stored.value if stored else SecurityPolicy(scope=scope)


def effective_policy(state: ClusterState, stack: str) -> SecurityPolicy:
    """Return the policy that applies to a stack: its own settings, with the cluster's as defaults.

    The temporary copy of a stack in which a backup or a release is tested has the policy of the original stack. Any
    other clone has the policy of its own name, plus the restrictions of its parent's policy (see `inheritance`).
    """
    if restore_test := state.tables[RESTORE_TESTS].objects.get(stack):
        stack = restore_test.value.stack
    stack = find_governing_stack(stack)
    cluster_policy = stored_policy(state, CLUSTER_SCOPE)
    # A caller may ask for the cluster's policy itself. No stack's settings then override it.
    stack_policy = SecurityPolicy(scope=stack) if stack == CLUSTER_SCOPE else stored_policy(state, stack)
    policy = stack_policy.model_copy(
        update={
            "level": stack_policy.level or cluster_policy.level or SecurityLevel.BASELINE,
            "registries": cluster_policy.registries if stack_policy.registries is None else stack_policy.registries,
            "required": cluster_policy.required if stack_policy.required is None else stack_policy.required,
            "vulnerabilities": stack_policy.vulnerabilities or cluster_policy.vulnerabilities,
            "signers": cluster_policy.signers + stack_policy.signers,
            "tasks_max": stack_policy.tasks_max or cluster_policy.tasks_max or TASKS_MAX,
            "state_bytes_max": stack_policy.state_bytes_max or cluster_policy.state_bytes_max or STATE_BYTES_MAX,
            "image_bytes_max": stack_policy.image_bytes_max or cluster_policy.image_bytes_max or IMAGE_BYTES_MAX,
        }
    )
    inherited = find_inherited_restrictions(state, stack)
    return policy if inherited is None else add_inherited_restrictions(policy, stack_policy, inherited)


class PolicyChecker(Struct, frozen=True, dict=True):
    """A checker of services against the security policies in a cluster state."""

    state: ClusterState
    context: AdmissionContext = EMPTY_ADMISSION_CONTEXT

    def findings(self, id_: ServiceId, spec: ServiceSpec) -> Iterator[PolicyFinding]:
        """Yield a service's violations, including those with exceptions."""
        policy = effective_policy(self.state, stack_of(id_))
        for rule, violation in self._built_in_violations(policy, spec):
            matching_exceptions = []
            for exception in policy.exceptions:
                # An exception without a service name covers the whole stack.
                if exception.rule == rule and exception.service in ("", spec.name):
                    matching_exceptions.append(exception)
            last_exception = max(matching_exceptions, key=lambda exception: exception.ends_at, default=None)
            yield PolicyFinding(id_, rule, violation.key, violation.message, last_exception, violation.host_path)

    def audit_running_services(
        self, includes_stack: Callable[[str], bool] = lambda _stack: True
    ) -> Iterator[PolicyFinding]:
        """Yield the violations of all deployed services in the stacks that `includes_stack` selects."""
        for id_, stored in sorted(self.state.services.items()):
            if includes_stack(stored.value.stack):
                yield from self.findings(id_, stored.value.spec)

    def _built_in_violations(self, policy: SecurityPolicy, spec: ServiceSpec) -> Iterator[tuple[str, RuleViolation]]:
        """Yield (rule name, violation) for each way in which a spec breaks a policy, ignoring exceptions."""
        assert policy.level is not None
        checks = dict(LEVELS[policy.level])
        for requirement in policy.required or ():
            checks[requirement.value] = REQUIREMENTS[requirement]

        violations: list[tuple[str, Iterable[RuleViolation]]] = []
        for rule, check in checks.items():
            if rule == HOST_PATHS:
                violations.append((rule, self._outside_allowed_paths(policy, check(spec))))
            else:
                violations.append((rule, check(spec)))

        # These checks need more than the spec: the other services, the nodes' addresses or the policy's settings.
        if HOST_PATHS in checks:
            violations.append((HOST_PATHS, self._check_reused_host_volumes(spec)))
        if HOST_PORTS in checks:
            violations.append((HOST_PORTS, check_extra_hosts(spec, self.context.addresses)))
        violations.append((REGISTRIES, check_allowed_registries(spec, policy.registries or ())))
        violations.append((SIGNATURE, check_image_signature(spec, policy.signers, self.context.unverified)))

        for rule, rule_violations in violations:
            for violation in rule_violations:
                yield rule, violation

    def _outside_allowed_paths(
        self, policy: SecurityPolicy, violations: Iterable[RuleViolation]
    ) -> Iterator[RuleViolation]:
        """Yield the violations whose host path is not below a path that the policy allows."""
        for violation in violations:
            if not find_outermost_prefix(policy.host_paths, violation.host_path):
                yield violation

    def _check_reused_host_volumes(self, spec: ServiceSpec) -> Iterator[RuleViolation]:
        """Yield a violation for each plain volume mount whose name another service has bound to a host path.

        The container engine keeps the options that a volume was created with, so the mount would expose that path.
        """
        for mount in spec.template.mounts:
            if (
                mount.kind is MountKind.VOLUME
                and not host_path_of(mount)
                and mount.source in self._host_bound_volume_names
            ):
                message = f"the volume {mount.source} was created from a host path; write another name"
                yield RuleViolation(f"volumes.{mount.target}", message)

    @cached_property
    def _host_bound_volume_names(self) -> set[str]:
        """The names of the volumes that a deployed service binds to a host path through `driver_opts`."""
        names = set()
        for stored in self.state.services.values():
            for mount in stored.value.spec.template.mounts:
                if mount.driver_options and host_path_of(mount):
                    names.add(mount.source)
        return names


def check_security_policies(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject changed services that violate a security policy without a valid exception."""
    specs = _services_to_check(review)
    if not specs:
        return

    # A policy that this release cannot fully decode may contain rules that it would fail to enforce.
    unreadable_keys = policy_store_keys(review) & review.state.unreadable.keys()
    for key in sorted(unreadable_keys):
        message = f"this version cannot read {key}: see 'swarmlet status'"
        yield AdmissionRefusal("needs-upgrade", key, message, RefusalKind.CONFLICT)

    checker = PolicyChecker(review.state, review.context)
    findings: list[PolicyFinding] = []
    for id_, spec in specs.items():
        findings += checker.findings(id_, spec)
    yield from build_refusals(findings, review.now)


def build_refusals(
    findings: Iterable[PolicyFinding], now: float, *, is_session: bool = False
) -> list[AdmissionRefusal]:
    """Return a refusal for each violation that no exception covers, with the command that would allow it.

    For an interactive session (`is_session`), that command grants an exception for only one hour.
    """
    refused = [finding for finding in findings if not finding.is_allowed(now)]
    commands = _build_allow_commands(refused, is_session)
    return [finding.to_refusal(command) for finding, command in zip(refused, commands, strict=True)]


def _build_allow_commands(findings: Sequence[PolicyFinding], is_session: bool) -> Iterator[str]:
    """Yield, for each violation in order, the command with which an admin can allow it.

    Violations share commands: one `allow` command lists all data directories that a stack mounts from the host,
    and another lists all other rules that a service breaks.
    """
    # Every violation needs an exception from its rule, unless it only mounts a data directory of the host.
    rules_by_service: dict[str, set[str]] = defaultdict(set)
    for finding in findings:
        if not is_data_path(finding.host_path):
            rules_by_service[finding.service].add(finding.rule)

    # A mounted data directory is allowed by its path instead, unless the service already needs an exception from the
    # host path rule for another mount.
    paths_by_stack: dict[str, set[str]] = defaultdict(set)
    for finding in findings:
        is_covered_by_exception = finding.rule in rules_by_service[finding.service]
        if not is_covered_by_exception:
            paths_by_stack[stack_of(finding.service)].add(finding.host_path)

    for finding in findings:
        broken_rules = rules_by_service[finding.service]
        # A violation that needs no exception is the mount of a data directory.
        if finding.rule not in broken_rules:
            stack = stack_of(finding.service)
            yield f"swarmlet policy allow {stack} {shlex.join(sorted(paths_by_stack[stack]))}"
            continue

        # `RESTRICTED` contains the rules of every security level. Any other rule is one that an admin has added.
        breaks_only_level_rules = broken_rules.issubset(RESTRICTED)
        if is_session:
            duration = " --for 1h"
        elif breaks_only_level_rules:
            duration = ""  # no expiry, because an image needs its privileges permanently
        else:
            duration = " --for 30d"  # an admin's rule is meant to be met eventually
        yield f"swarmlet policy allow {finding.service} {' '.join(sorted(broken_rules))}{duration}"


def policy_store_keys(review: AdmissionReview) -> set[str]:
    """Return the store keys of the policies that apply to a change, whether or not they exist."""
    keys = set()
    for id_ in review.change.services:
        keys.add(POLICIES + CLUSTER_SCOPE)
        keys.add(POLICIES + stack_of(id_))
    return keys


def _services_to_check(review: AdmissionReview) -> dict[ServiceId, ServiceSpec]:
    """Return the services that are new, changed or scaled up."""
    change = review.change
    # A restart or a secret's rotation replaces the tasks, but changes nothing that a policy looks at.
    if change.restarts or change.rotates_to or not change.services:
        return {}
    desired_specs = dict(change.services)
    # A stored spec records the revisions of the services that it is deployed with (`linked_revisions`). Fill these in
    # here too, or unchanged services would look changed.
    if change.deployed_stack:
        specs_by_name = {spec.name: spec for spec in desired_specs.values()}
        linked_stack = link_service_revisions(StackSpec(name=change.deployed_stack, services=specs_by_name))
        desired_specs = {id_: linked_stack.services[spec.name] for id_, spec in desired_specs.items()}

    checked_specs = {}
    for id_, spec in desired_specs.items():
        stored = review.state.services.get(id_)
        # A deploy leaves the replica count of an autoscaled service as it is.
        keeps_replicas = change.deployed_stack is not None and get_autoscale_settings(spec) is not None
        grows = stored is not None and spec.replicas > stored.value.spec.replicas and not keeps_replicas
        if stored is None or grows or _strip_managed_fields(spec) != _strip_managed_fields(stored.value.spec):
            checked_specs[id_] = spec
    return checked_specs


def _strip_managed_fields(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec without the fields that the cluster changes by itself, to compare only what the user wrote."""
    template = spec.template.model_copy(update={"salt": "", "linked_revisions": {}})
    return spec.model_copy(update={"template": template, "replicas": 0})
