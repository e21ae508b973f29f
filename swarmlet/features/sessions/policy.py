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

KEPT_FIELDS = ("image", "signed_by", "entrypoint", "command", "user", "read_only", "cap_add", "cap_drop", "limits")


def admit_exec_user(state: ClusterState, task: Task, user: str, now: float) -> None:
    """Check that the policy allows exec as `user`, ignoring the task's existing violations. Raises `AdmissionError`."""
    before = _findings(state, task, task.template, {})
    after = _findings(state, task, task.template.model_copy(update={"user": user}), {})
    _refuse([finding for finding in after if finding not in before or finding.key == "user"], now)


async def admit_debug_container(
    agent: AgentContext, principal: Principal, task: Task, request: DebugRequest
) -> TaskTemplate:
    """Check a debug container against the policy and return its task template. Raises `AdmissionError`."""
    if ImageReference.parse(request.image) is None:
        raise SessionFailed(f"{quote_for_message(request.image)} is not a registry image; expected REGISTRY/NAME:TAG")
    own = task.template
    stack = StackName(task.service.partition(".")[0])
    if not may_pull_image(principal, stack, request.image):
        message = f"{principal.name} may not use {request.image}: ask for the permission 'inspect' on its stack"
        raise AdmissionError(AdmissionRefusal("other-stack", task.key, message, RefusalKind.FORBIDDEN))

    added = [capability.removeprefix("CAP_") for capability in request.cap_add]  # the form that policy rules use
    changes = {
        "image": request.image,
        "signed_by": "",
        "pull_policy": PullPolicy.MISSING,
        **build_decrypted_update({SensitiveField.ENTRYPOINT: request.command, SensitiveField.COMMAND: ()}),
        "environment": own.environment | request.environment,
        "user": request.user or own.user,
        "cap_add": tuple(dict.fromkeys((*own.cap_add, *added))),
        "cap_drop": tuple(capability for capability in own.cap_drop if capability not in added),
    }

    pinner = ImagePinner(agent, principal, stack)
    pinned = await pinner.pin_template(own.model_copy(update=changes))
    now = agent.clocks.now()
    _refuse(_findings(agent.consensus.replica.state, task, pinned, pinner.unverified, request.image), now)
    if refusals := list(check_image(agent.consensus.replica.state, task.service, pinned.image, now, "1h")):
        raise AdmissionError(*refusals)

    options = ContainerOptions(
        security=own.options.security,
        group_add=own.options.group_add,
        tty=request.tty,
        stdin_open=request.stdin,
        logging=Logging(driver="none"),
    )
    inherited_fields = {name: getattr(pinned, name) for name in KEPT_FIELDS}
    return TaskTemplate(
        **inherited_fields, environment=request.environment, working_dir=request.working_dir or "", options=options
    )


def _findings(
    state: ClusterState, task: Task, template: TaskTemplate, unverified: Mapping[str, str], written_image: str = ""
) -> list[PolicyFinding]:
    if any(key.startswith(POLICIES) for key in state.unreadable):
        raise SessionFailed("a newer release wrote a security policy: upgrade this node, or use another one")
    spec = require_service(state, task.service).value.spec
    spec = spec.model_copy(update={"template": template, "written_image": written_image or spec.written_image})
    checker = PolicyChecker(state, AdmissionContext(unverified=unverified))
    return list(checker.findings(task.service, spec))


def _refuse(findings: list[PolicyFinding], now: float) -> None:
    if refusals := build_refusals(findings, now, is_session=True):
        raise AdmissionError(*refusals)
