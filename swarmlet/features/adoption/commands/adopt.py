"""`swarmlet adopt`: check the host, show the plan, and run the takeover under a guard."""

import os
import signal
import sys
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NoReturn

import typer
from pydantic import Field

from swarmlet.api.schema import ApiModel
from swarmlet.api.schema.stacks import RiskView
from swarmlet.cli.connection import connect
from swarmlet.cli.failures import FAILURE_STATUS, RISK_STATUS, print_error
from swarmlet.cli.options import CONTEXT, DRY_RUN, AcceptRiskOption, DryRunOption, YesOption, is_interactive
from swarmlet.cli.output import heartbeat, is_machine_readable, print_result, print_text
from swarmlet.cli.plan_output import format_risks
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.adoption.commands.copying import measure_directory
from swarmlet.features.adoption.commands.guard import ENDING_SIGNALS, Guard
from swarmlet.features.adoption.commands.journal import lock_directory, read_journal
from swarmlet.features.adoption.commands.project import Project, examine_project
from swarmlet.features.adoption.commands.recovery import describe_success, find_stack
from swarmlet.features.adoption.commands.takeover import Takeover, begin_journal, plan_deploy
from swarmlet.features.adoption.core.planning import list_placement_problems
from swarmlet.features.adoption.endpoints import GET_HOST, HostView
from swarmlet.features.deployments.plan.access import find_unread_rules
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.projects.commands.names import find_project
from swarmlet.features.volumes.commands.operations import confirm_data_loss
from swarmlet.features.volumes.copying import check_space
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.features.volumes.errors import NotEnoughSpace
from swarmlet.model.images import UNBUILT_DIGEST
from swarmlet.model.quantities import format_size
from swarmlet.node.host_reboot import read_boot_id

LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")
IMAGE_COPIES = 3
"""An image is on the disk as Docker's archive, in the cluster's registry, and in the node's engine."""

app = typer.Typer()


class AdoptionPlan(ApiModel):
    """What `adopt` would do."""

    stack: str
    steps: list[str]
    notes: list[str]
    risks: list[RiskView] = Field(default_factory=list)


@app.command()
def adopt(accept_risk: AcceptRiskOption = None, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Take over the Docker Compose project that runs from this directory, with its images, data and ports.

    Run it as root on the project's server, which must be a node. It copies the data while Docker serves, stops the
    project, copies the rest and deploys. If that fails, Docker serves again. Docker's data is never deleted.

    If a container has files outside its volumes, a terminal asks. Otherwise the command exits with 3.
    """
    # The usual client would end a dry run at the first request that the plan needs.
    client = ApiClient.from_environment(CONTEXT.get(), while_waiting=heartbeat) if DRY_RUN.get() else connect()
    host = _require_local_node(client)
    adoptions = Path(host.volumes_directory).with_name("swarmlet-adoptions")
    stack = find_project()
    if stack is not None and read_journal(adoptions / stack) is not None:
        _end_interrupted_adoption(adoptions / stack, yes)
        if find_stack(client, stack) is not None:
            return
    if stack is not None and find_stack(client, stack) is not None:
        remedy = f"update it with 'swarmlet deploy', or remove it first with 'swarmlet rm {stack}'"
        raise ActionFailed("StackExists", f"the stack {stack} exists already: {remedy}")

    with heartbeat("examining the project"):
        project = examine_project(client)
        plan = _check_project(client, host, project, accept_risk or [])
    lines = [f"Adopting {plan.stack} from Docker on {host.node}:", *(f"  {step}" for step in plan.steps)]
    lines += [f"note: {note}" for note in plan.notes]
    lines += format_risks(plan.risks)
    if DRY_RUN.get():
        print_result(plan, [*lines, "dry run: nothing was changed"])
        return
    open_ids = [risk.id for risk in plan.risks if not risk.approved_by]
    if open_ids and (yes or not is_interactive()):
        _exit_as_held(lines, open_ids)
    action = f"Accept these risks, and adopt {plan.stack}?" if open_ids else f"Adopt {plan.stack}?"
    confirm_data_loss(lines, f"{action} It is down from Docker's stop until its tasks are ready.", yes)
    _take_over(client, host, project, adoptions / project.stack)


def _exit_as_held(plan_lines: Iterable[str], risk_ids: Iterable[str]) -> NoReturn:
    for line in plan_lines:
        print(escape_unprintable(line), file=sys.stderr)
    accepted = " --accept-risk ".join(risk_ids)
    remedy = f"To adopt it anyway, run 'swarmlet adopt --yes --accept-risk {accepted}'."
    print_error(ActionFailed("Held", f"The adoption is held, and Docker still serves. {remedy}"))
    raise typer.Exit(RISK_STATUS)


def _require_local_node(client: ApiClient) -> HostView:
    """Return the responding node. Raises `ActionFailed` unless this process can write into its volumes."""
    if sys.platform != "linux" or os.geteuid() != 0:
        raise ActionFailed("NotLocal", "adopting needs root on the project's server: run 'sudo swarmlet adopt' there")
    host = client.call(GET_HOST)
    if host.boot_id != read_boot_id():
        remedy = "make the project's server a node, and run 'swarmlet --context local adopt' there"
        raise ActionFailed("NotLocal", f"the node {host.node} is another machine: {remedy}")
    if host.is_rootless:
        remedy = "use 'swarmlet volume import', which maps the files' owners"
        raise ActionFailed("NotLocal", f"the agent of {host.node} does not run as root: {remedy}")
    return host


def _end_interrupted_adoption(directory: Path, yes: bool) -> None:
    """Finish or undo an adoption whose guard has died too, as in a power cut."""
    stack = directory.name
    cause = f"An adoption of {stack} was interrupted. A healthy stack is kept, and otherwise Docker serves again."
    if DRY_RUN.get():
        raise ActionFailed("Interrupted", f"{cause} Run 'swarmlet adopt' to do that.")
    lock = lock_directory(directory)
    try:
        confirm_data_loss([cause], "Do that now?", yes)
        Guard(directory, lock).release(must_undo=False)
    finally:
        os.close(lock)
    if read_journal(directory) is not None:
        raise typer.Exit(FAILURE_STATUS)  # the guard has said why


def _check_project(client: ApiClient, host: HostView, project: Project, accepted_ids: Collection[str]) -> AdoptionPlan:
    """Describe an adoption. Raises `SwarmletError` with everything that stands in its way."""
    plan = project.plan
    problems = list(plan.problems)
    notes = [*plan.notes, *map(str, project.parsed.warnings)]
    status = client.call(GET_STATUS)
    notes += [f"The cluster has a problem: {problem}" for problem in status.problems]
    if any(port.address not in LOOPBACK_ADDRESSES for port in plan.ports):
        notes.append(
            "Docker's ports bypass a firewall such as ufw, and swarmlet's do not. If there is one, allow them."
        )
    if status.nodes_total > 1:
        problems += list_placement_problems(project.parsed, plan, host.node)
    existing_names = {volume.name for volume in client.latest.call(LIST_VOLUMES)}
    for name in sorted(existing_names.intersection(copy.volume for copy in plan.copies)):
        problems.append(f"The volume {name} exists already. If you do not need it, run 'swarmlet volume rm {name}'.")

    steps = []
    for service, image_id in plan.images.items():
        steps.append(f"image  {service}: {image_id.removeprefix('sha256:')[:12]}, as it runs now")
    data_bytes = 0
    for copy in sorted(plan.copies):
        size_bytes = measure_directory(copy.source)
        data_bytes += size_bytes
        steps.append(f"data   {copy.volume}: {format_size(size_bytes)} from {copy.source}")
    steps += sorted({f"port   {port.number}/{port.protocol}" for port in plan.ports})

    image_bytes = sum(project.survey.images[image_id].size for image_id in set(plan.images.values()))
    needed_bytes = data_bytes + IMAGE_COPIES * image_bytes
    if shortage := _find_shortage(host, needed_bytes):
        problems.append(shortage)
    elif _find_shortage(host, needed_bytes + data_bytes):
        notes.append("The disk will lack the space for a snapshot, so later deploys are held until you free some.")

    problems += _list_refusals(client, project)
    if problems:
        raise ActionFailed("NotAdoptable", "\n".join([*problems, "Nothing was changed, and Docker still serves."]))
    risks = []
    for risk in [*plan.risks, *find_unread_rules(project.parsed, deployed=())]:
        approver = "--accept-risk" if risk.id in accepted_ids else ""
        risks.append(RiskView(id=risk.id, kind=risk.kind, text=risk.text, approved_by=approver))
    return AdoptionPlan(stack=project.stack, steps=steps, notes=notes, risks=risks)


def _find_shortage(host: HostView, needed_bytes: int) -> str:
    try:
        check_space(Path(host.volumes_directory), needed_bytes)
    except NotEnoughSpace as error:
        return str(error)
    return ""


def _list_refusals(client: ApiClient, project: Project) -> list[str]:
    """Return why the cluster would not run the project. Its images and volumes are not there yet."""
    try:
        view = plan_deploy(client, project, dict.fromkeys(project.plan.images, UNBUILT_DIGEST))
    except ApiError as error:
        if not error.problem.refusals:
            raise
        return [refusal.detail for refusal in error.problem.refusals if refusal.rule != "external-volume"]
    return [f"{service.name} would not start: {service.problem}" for service in view.services if service.problem]


def _take_over(client: ApiClient, host: HostView, project: Project, directory: Path) -> None:
    """Run the takeover. However it ends, the guard leaves one system serving."""
    lock = lock_directory(directory)
    if read_journal(directory) is not None:  # it began while this command was asking
        raise ActionFailed("Interrupted", "another adoption has begun meanwhile: run 'swarmlet adopt' again")
    for number in ENDING_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, signal.default_int_handler)
    guard = Guard(directory, lock)
    try:
        journal = begin_journal(directory, project)
        Takeover(client, host, project, journal).run()
        journal.delete()
    except SwarmletError as error:
        print_error(error)  # before the guard's lines, which explain what follows from it
        raise typer.Exit(FAILURE_STATUS) from error
    finally:
        guard = guard if guard.is_alive else Guard(directory, lock)
        guard.release(must_undo=True)
    if not is_machine_readable():
        print_text("\n".join(describe_success(journal)))
