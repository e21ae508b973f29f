"""The steps of an adoption. Each records in the journal what `recovery` would have to undo."""

import shutil
import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from swarmlet.api.schema.stacks import DeploymentIntent, DeployRequest, PlanView
from swarmlet.cli.output import ProgressPrinter, heartbeat, print_warnings
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.client import ApiClient, ApiError
from swarmlet.compose import BUILT_TAG, ComposeInputs
from swarmlet.errors import ActionFailed
from swarmlet.features.adoption.commands import engine
from swarmlet.features.adoption.commands.copying import VolumeCopier, unlock_volumes
from swarmlet.features.adoption.commands.journal import Journal, OriginalContainer, Step
from swarmlet.features.adoption.commands.project import Project, examine_project
from swarmlet.features.adoption.commands.recovery import wait_for_free_ports
from swarmlet.features.adoption.core import docker
from swarmlet.features.adoption.core.planning import is_temporary, select_own_files
from swarmlet.features.adoption.endpoints import PULL_TO_HOST, HostPullRequest, HostView
from swarmlet.features.deployments.commands.build_log import BuildLog
from swarmlet.features.deployments.commands.deploy import watch_deployment
from swarmlet.features.deployments.commands.sent_paths import deploy_with_uploads
from swarmlet.features.deployments.endpoints import DEPLOY_STACK, OPEN_DEPLOYMENT
from swarmlet.features.images.client.save import store_docker_image
from swarmlet.features.images.commands.progress import show_layer_progress
from swarmlet.features.projects.commands.compose_files import build_encrypted_deploy_request
from swarmlet.features.stacks.commands.variables import read_project
from swarmlet.features.volumes.copying import PASSES_MAX, QUICK_PASS_S
from swarmlet.features.volumes.storage.helper.linux import sync_file_system
from swarmlet.model.bundles import Bundle
from swarmlet.model.deployments import RiskKind
from swarmlet.model.image_reference import ImageReference, qualify_as_docker
from swarmlet.model.warnings import WarningKind
from swarmlet.workloads.seeds import ADOPTION_MESSAGE

SAVE_TIMEOUT_S = 3600.0


def plan_deploy(client: ApiClient, project: Project, digests: Mapping[str, str]) -> PlanView:
    """Ask the cluster what it would make of the project. Raises `ApiError` if it would refuse it."""
    request = _build_request(client, project, project.inputs, digests)
    # Data directories are still changing, and their volumes are filled by the copy, whatever their size.
    request.bundles |= dict.fromkeys(_list_seed_keys(project), Bundle())
    return client.plan(DEPLOY_STACK, project.stack, body=request)


def begin_journal(directory: Path, project: Project) -> Journal:
    """Record the state to which a failed adoption returns."""
    waves = [list(map(_describe_original, wave)) for wave in project.plan.waves]
    journal = Journal(str(directory), project.stack, waves, sorted(project.plan.ports), Step.COPYING)
    journal.record(Step.COPYING)
    shutil.rmtree(journal.scratch_directory, ignore_errors=True)  # an index of an earlier boot would prove nothing
    journal.scratch_directory.mkdir()
    return journal


class Takeover:
    """One adoption, from the first change to a healthy stack."""

    def __init__(self, client: ApiClient, host: HostView, project: Project, journal: Journal) -> None:
        self._client = client
        self._host = host
        self._project = project
        self._journal = journal
        self._progress = ProgressPrinter()
        self._copier = VolumeCopier(client, host, journal, self._progress)
        self._digests: dict[str, str] = {}
        """The digests of Docker's images in the cluster, by service."""

    def run(self) -> None:
        """Adopt the project. Raises `SwarmletError` or `OSError`, and leaves it to the caller to undo its steps."""
        say = self._progress.update
        self._store_images()
        self._copier.create_volumes(self._project.plan)
        self._admit()
        say("copying the data while Docker serves")
        self._copy_until_quick()
        # The copy may have taken hours, so everything is checked again.
        self._require_unchanged_project()
        self._pull_images(self._admit())
        self._copier.copy(is_final=False)

        say("stopping Docker's containers")
        self._journal.record(Step.STOPPING)
        for wave in reversed(self._project.plan.waves):
            with heartbeat("Docker is stopping its containers"):
                engine.stop_containers(wave)
        stopped_starts = self._read_starts()
        self._require_no_new_own_files()
        say("copying the rest")
        self._copier.copy(is_final=True)
        self._disable_restarts()
        wait_for_free_ports(self._journal.ports)
        self._require_no_start_since(stopped_starts)
        say("deploying")
        self._deploy()
        self._require_no_start_since(stopped_starts)

    def _store_images(self) -> None:
        """Put the images that the containers run into the cluster, by id, since their tags may have moved."""
        project = self._project
        stored: dict[tuple[str, str], str] = {}
        for service, image_id in project.plan.images.items():
            name = project.parsed.services[service].template.image
            reference = ImageReference.parse(qualify_as_docker(name))
            if reference is None:
                raise ActionFailed("BadImageName", f"{service} names its image by id: give it a tag")
            if (reference.repository, image_id) not in stored:
                self._progress.update(f"{service}: taking its image from Docker")
                stored[reference.repository, image_id] = self._store_image(image_id, reference)
            self._digests[service] = stored[reference.repository, image_id]

    def _store_image(self, image_id: str, reference: ImageReference) -> str:
        with tempfile.NamedTemporaryFile(prefix="image-", dir=self._journal.scratch_directory) as file:
            with heartbeat("Docker is exporting the image"):
                engine.run_docker("save", "--output", file.name, image_id, timeout_s=SAVE_TIMEOUT_S)
            repository = reference.repository
            digests = self._project.survey.images[image_id].list_pulled_digests(repository)
            with show_layer_progress() as progress:
                return store_docker_image(self._client, Path(file.name), repository, reference.tag, progress, digests)

    def _admit(self) -> PlanView:
        """Return the plan of the deploy. Raises `SwarmletError` unless it would run Docker's images without a risk."""
        client = self._client
        project = self._project
        plan = retry_after_remedies(client, project.stack, lambda: plan_deploy(client, project, self._digests))
        for risk in plan.risks:
            if not risk.approved_by:
                raise ActionFailed("Held", f"the deploy would be held: {risk.text}")
        for service in plan.services:
            if not service.image.endswith(self._digests.get(service.name, "")):
                remedy = "give its image a name that a registry could have, such as team/web:1"
                raise ActionFailed("OtherImage", f"{service.name} would not run Docker's image: {remedy}")
        return plan

    def _pull_images(self, plan: PlanView) -> None:
        """Unpack the images into this node's engine, so that the downtime does not include that."""
        for image in sorted({service.image for service in plan.services}):
            try:
                with heartbeat(f"unpacking {image}"):
                    self._client.call(PULL_TO_HOST, body=HostPullRequest(stack=plan.stack, image=image))
            except ApiError as error:
                if not self._host.is_worker:  # a worker may be denied an image until it has a task with it
                    raise
                print_warnings(
                    WarningKind.PULL_DURING_ADOPTION.describe(f"the downtime will include a pull, because {error}")
                )

    def _copy_until_quick(self) -> None:
        for _ in range(PASSES_MAX):
            began = time.monotonic()
            self._copier.copy(is_final=False)
            if time.monotonic() - began < QUICK_PASS_S:
                return

    def _require_unchanged_project(self) -> None:
        earlier = self._project.plan
        self._project = examine_project(self._client)
        plan = self._project.plan
        has_same_containers = list(map(_describe_original, plan.containers)) == self._journal.containers
        has_same_content = (plan.copies, plan.images) == (earlier.copies, earlier.images)
        new_risks = {risk.id for risk in plan.risks} - {risk.id for risk in earlier.risks}
        if plan.problems or new_risks or not (has_same_containers and has_same_content):
            raise ActionFailed("Changed", "the project has changed during the copy: run 'swarmlet adopt' again")

    def _require_no_new_own_files(self) -> None:
        """Raise `ActionFailed` if a container has saved files outside its volumes as it stopped, and none was known."""
        project = self._project
        accepted_subjects = {risk.subject for risk in project.plan.risks}
        for container in project.plan.containers:
            is_adopted = container.service in project.parsed.services
            if not is_adopted or f"{project.stack}.{container.service}" in accepted_subjects:
                continue
            paths = select_own_files(container, engine.list_written_paths(container.id))
            paths.difference_update(project.survey.written_paths[container.id])
            if new_paths := sorted(path for path in paths if not is_temporary(path)):
                cause = f"{container.name} has written {new_paths[0]} outside its volumes as it stopped"
                raise ActionFailed("Changed", f"{cause}: run 'swarmlet adopt' again")

    def _read_starts(self) -> dict[str, str]:
        """Return when each of the project's containers last started. Raises `ActionFailed` if one is running."""
        starts = {}
        for container in engine.list_containers(self._journal.stack):
            if container.state.running:
                raise _started_again(container.name)
            starts[container.name] = container.state.started_at
        return starts

    def _require_no_start_since(self, earlier_starts: Mapping[str, str]) -> None:
        """Raise `ActionFailed` if a container has run again, since it may have written what the copy lacks."""
        for name, started_at in self._read_starts().items():
            if started_at != earlier_starts.get(name):
                raise _started_again(name)

    def _disable_restarts(self) -> None:
        """Keep Docker from starting the containers again. Until now, `restart: always` would have ended an outage."""
        engine.run_docker("update", "--restart=no", *(container.id for container in self._journal.containers))
        sync_file_system(self._project.docker_root)

    def _deploy(self) -> None:
        client = self._client
        journal = self._journal
        stack = journal.stack
        # The relative directories are read again, now that they are final. Their volumes get only what Git has.
        _, inputs = read_project(None, None, stack)
        request = _build_request(client, self._project, inputs, self._digests)
        opened = client.call(OPEN_DEPLOYMENT, stack, body=DeploymentIntent(message=ADOPTION_MESSAGE))
        request.deployment = opened.number
        request.opened_at = opened.opened_at
        journal.deployment = opened.number
        journal.record(Step.DEPLOYING)

        unlock_volumes(client, stack)
        with BuildLog(client, stack, opened.number).sending():
            reply = deploy_with_uploads(client, stack, request)
        watch_deployment(client, stack, reply, ProgressPrinter(), None, may_ask=False)


def _build_request(
    client: ApiClient, project: Project, inputs: ComposeInputs, digests: Mapping[str, str]
) -> DeployRequest:
    """Build the request for a first deploy with given images, on the ports that Docker gives up."""
    parsed = project.parsed
    built = {}
    for builder, build in parsed.all_builds.items():
        for service, digest in digests.items():
            if parsed.services[service].template.image == f"{build.repository}:{BUILT_TAG}":
                built[builder] = digest
    request = build_encrypted_deploy_request(client, project.stack, replace(inputs, built=built))
    # Docker runs with these variables empty, and the plan has compared the services with its containers.
    defaulted_names = {variable.name for variable in parsed.variable_use.absent if variable.default}
    request.variables |= {blank.name: "" for blank in parsed.variable_use.blanks if blank.name not in defaulted_names}
    request.digests = dict(digests)
    request.vacated_ports = sorted({port.number for port in project.plan.ports})
    # The cluster learns of an image's VOLUME only from its first task. Until then, the copy looks like abandoned data.
    anonymous_names = sorted(copy.volume for copy in project.plan.copies if copy.is_anonymous)
    request.accepted_risks = [f"{RiskKind.DETACHES_DATA}:{name}" for name in anonymous_names]
    request.accepted_risks.append(f"{RiskKind.OPENS_ACCESS}:{project.stack}")  # the adoption's own plan has asked
    # A port that leads past a route's login has done so under Docker too.
    routed_names = [name for name, spec in parsed.services.items() if spec.ingress]
    request.accepted_risks += [f"{RiskKind.OPENS_ACCESS}:{project.stack}.{name}" for name in routed_names]
    request.based_on = 0
    request.snapshot = False  # Docker's data is the state to return to
    return request


def _list_seed_keys(project: Project) -> list[str]:
    """Return the keys in `DeployRequest.bundles` of the relative directories that become volumes."""
    keys = []
    for path in project.parsed.relative_paths.values():
        if path.request.is_seed:
            keys += [path.request.key, path.request.only_committed.key]
    return keys


def _describe_original(container: docker.Container) -> OriginalContainer:
    policy = container.host_config.restart_policy.format()
    return OriginalContainer(container.id, container.name, container.state.running, policy)


def _started_again(name: str) -> ActionFailed:
    return ActionFailed("StartedAgain", f"Docker has started {name} again: find what starts it, and try again")
