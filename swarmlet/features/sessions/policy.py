"""Security policy checks for `exec --user` and debug containers.

A debug container sees the task's processes, and through them its files and mounts. It is therefore checked as if the
task's service were deployed with the debug image, user and capabilities.
"""

from collections.abc import Mapping

from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import quote_for_message
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.model.access import Principal
from swarmlet.model.encrypted_fields import SensitiveField, build_decrypted_update
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.objects import Task
from swarmlet.model.policy import POLICIES
from swarmlet.model.service.container import ContainerOptions, Logging, PullPolicy
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node.exec.frames import SessionFailed
from swarmlet.node.exec.requests import DebugRequest
from swarmlet.workloads.admission import AdmissionContext, AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.policies.enforcement import PolicyChecker, PolicyFinding, build_refusals
from swarmlet.workloads.admission.policies.vulnerabilities import check_image
from swarmlet.workloads.admission.refusals import require_service
from swarmlet.workloads.admission.tenancy import may_pull_image

COPIED_FIELDS = ("image", "signed_by", "entrypoint", "command", "user", "read_only", "cap_add", "cap_drop", "limits")
"""The fields that the debug container takes from the template that has passed the policy check."""


def admit_exec_user(state: ClusterState, task: Task, user: str, now: float) -> None:
    """Check that the policy allows exec as `user`, ignoring the task's existing violations. Raises `AdmissionError`."""
    before = _list_violations(state, task, task.template, {})
    after = _list_violations(state, task, task.template.model_copy(update={"user": user}), {})
    # A violation that concerns the user counts even if the task already has it, since the caller chose that user.
    _raise_if_refused([finding for finding in after if finding not in before or finding.key == "user"], now)


async def admit_debug_container(
    agent: AgentContext, principal: Principal, task: Task, request: DebugRequest
) -> TaskTemplate:
    """Check a debug container against the policy and return its task template. Raises `AdmissionError`."""
    if ImageReference.parse(request.image) is None:
        raise SessionFailed(f"{quote_for_message(request.image)} is not a registry image; expected REGISTRY/NAME:TAG")
    task_template = task.template
    stack = StackName(task.service.partition(".")[0])
    if not may_pull_image(principal, stack, request.image):
        message = f"{principal.name} may not use {request.image}: ask for the permission 'inspect' on its stack"
        raise AdmissionError(AdmissionRefusal("other-stack", task.key, message, RefusalKind.FORBIDDEN))

    # Policy rules name capabilities without the CAP_ prefix.
    added_capabilities = [capability.removeprefix("CAP_") for capability in request.cap_add]
    changes = {
        "image": request.image,
        "signed_by": "",
        "pull_policy": PullPolicy.MISSING,
        **build_decrypted_update({SensitiveField.ENTRYPOINT: request.command, SensitiveField.COMMAND: ()}),
        "environment": task_template.environment | request.environment,
        "user": request.user or task_template.user,
        "cap_add": tuple(dict.fromkeys((*task_template.cap_add, *added_capabilities))),
        "cap_drop": tuple(capability for capability in task_template.cap_drop if capability not in added_capabilities),
    }

    # Pin the debug image to a digest, then apply the security and vulnerability checks of a deploy.
    pinner = ImagePinner(agent, principal, stack)
    pinned_template = await pinner.pin_template(task_template.model_copy(update=changes))
    now = agent.clocks.now()
    _raise_if_refused(
        _list_violations(agent.consensus.replica.state, task, pinned_template, pinner.unverified, request.image), now
    )
    # A session is short, so a refusal suggests a policy exception of only an hour.
    state = agent.consensus.replica.state
    if refusals := list(check_image(state, task.service, pinned_template.image, now, exception_duration="1h")):
        raise AdmissionError(*refusals)

    # The checked template stood for the whole service. The debug container takes only some of its fields, and so has
    # none of the service's mounts, ports or environment.
    options = ContainerOptions(
        security=task_template.options.security,
        group_add=task_template.options.group_add,
        tty=request.tty,
        stdin_open=request.stdin,
        logging=Logging(driver="none"),
    )
    inherited_fields = {name: getattr(pinned_template, name) for name in COPIED_FIELDS}
    return TaskTemplate(
        **inherited_fields, environment=request.environment, working_dir=request.working_dir or "", options=options
    )


def _list_violations(
    state: ClusterState, task: Task, template: TaskTemplate, unverified: Mapping[str, str], written_image: str = ""
) -> list[PolicyFinding]:
    """Return the policy violations that the task's service would have if it were deployed with `template`.

    `unverified` explains, by image, why its signature could not be verified. `written_image` is the image's name as
    the user wrote it, before it was pinned to a digest.
    """
    if any(key.startswith(POLICIES) for key in state.unreadable):
        raise SessionFailed("this version cannot read a security policy: see 'swarmlet status'")
    spec = require_service(state, task.service).value.spec
    spec = spec.model_copy(update={"template": template, "written_image": written_image or spec.written_image})
    checker = PolicyChecker(state, AdmissionContext(unverified=unverified))
    return list(checker.findings(task.service, spec))


def _raise_if_refused(findings: list[PolicyFinding], now: float) -> None:
    """Raise `AdmissionError` if the policy refuses any of the violations."""
    if refusals := build_refusals(findings, now, is_session=True):
        raise AdmissionError(*refusals)
