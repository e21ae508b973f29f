"""Turns updates into a deployment: an edit of the stack's stored files, which is rehearsed first.

From there on it is planned, held, rolled out and undone like any other deployment.
"""

import asyncio
from collections.abc import Callable, Sequence

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema.stacks import ComposeFileText, DeployReply, DeployRequest
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.inputs import Inputs
from swarmlet.features.deployments.plan.only_images import refuse_update, require_only_images
from swarmlet.features.deployments.plan.planning import Planner, Step
from swarmlet.features.updates.core import policy
from swarmlet.features.updates.core.candidates import Candidate, Change
from swarmlet.features.updates.core.fixes import list_fixes
from swarmlet.features.updates.core.sources import Edit, apply_edits
from swarmlet.features.updates.groups import load_source
from swarmlet.model.access import Principal
from swarmlet.model.deployments import MESSAGE_CHARACTERS_MAX, Deployment, DeploymentStatus, Origin, Rehearsal
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.updates import ImageUpdate, describe_updates
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.encryption.sources import identify_source
from swarmlet.workloads.encryption.variables import list_variable_names

FIXES_MAX = 300


class Submission:
    """One update of a stack, by a user or, with a `window`, by the cluster. Its methods raise `SwarmletError`."""

    def __init__(
        self,
        agent: AgentContext,
        principal: Principal,
        stack: StackName,
        candidates: Sequence[Candidate],
        window: str,
        ripe_at: float = 0.0,
    ) -> None:
        self._agent = agent
        self._principal = principal
        self._stack = stack
        self._window = window
        self._ripe_at = ripe_at
        self._state = agent.consensus.replica.state.copy()
        self._source = load_source(agent, self._state, stack)
        self._changes: list[Change] = []
        self._edits: set[Edit] = set()
        for candidate in candidates:
            self._changes += candidate.changes
            self._edits |= candidate.list_edits()

    async def require_no_drift(self) -> None:
        """Raise `AdmissionError` if deploying the stored files would change more than the update does."""
        planner = await self._load_planner(edits=set(), changes=())
        deployment = self._create_deployment(self._state)
        plan = await planner.plan(deployment)
        if plan.request.mounted_files.missing:
            raise refuse_update(self._stack, "the cluster no longer has its mounted files: deploy it first")
        require_only_images(plan.before.state, plan.request.after, deployment)

    async def is_rehearsed_with_network(self) -> bool:
        """Return whether the stack's files let a service reach the outside in a rehearsal."""
        planner = await self._load_planner(edits=set(), changes=())
        return any(overrides.has_outbound for overrides in planner.parsed_stack.rehearsal_overrides.values())

    async def commit(
        self, accepted_risks: Sequence[str], guard: Callable[[ClusterState], None], note: Callable[[Transaction], None]
    ) -> DeployReply:
        """Create the deployment. `guard` may raise an error about the state, and `note` sees each transaction."""
        planner = await self._load_planner(self._edits, self._changes, accepted_risks)
        for change in self._changes:
            written = ImageReference.parse(planner.parsed_stack.services[change.member.name].template.image)
            is_intended = written and written.effective_tag == change.image.tag
            if not (written and is_intended and written.digest in ("", change.image.digest)):
                cause = f"the version of {change.member.name} cannot be changed in its stored files"
                raise refuse_update(self._stack, f"{cause}: change it in your own, and deploy them")

        async def build_step(state: ClusterState) -> Step:
            guard(state)
            deployment = self._create_deployment(state)
            attempt = policy.build_attempt(state, deployment)
            step = await planner.build_step(deployment, None)
            return step._replace(transaction=step.transaction.merge(attempt))

        step = await planner.commit(build_step, note)
        return step.reply

    def build_refusal(self, state: ClusterState, error: AdmissionError) -> Transaction:
        """Return the transaction that records the update as a failed deployment."""
        # A refusal's text may quote the files, so it is kept where only those who may inspect the stack see it.
        rules = sorted({refusal.rule for refusal in error.refusals})
        deployment = self._create_deployment(state).with_status(
            DeploymentStatus.FAILED,
            self._agent.clocks.now(),
            reason=f"the cluster has refused it ({', '.join(rules)})",
            warnings=(str(error)[:REASON_CHARS_MAX],),
        )
        return gate.build_opening(state, deployment).merge(policy.build_attempt(state, deployment))

    def _create_deployment(self, state: ClusterState) -> Deployment:
        now = self._agent.clocks.now()
        updates = tuple(self._describe_change(state, change, now) for change in self._changes)
        fields = {
            "origin": Origin.UPDATE if self._window else Origin.USER,
            "message": f"Update {describe_updates(updates)}"[:MESSAGE_CHARACTERS_MAX],
            "rehearsal": Rehearsal(applies=True),
            "updates": updates,
            "window": self._window,
            "ripe_at": self._ripe_at,
        }
        return create_deployment(state, self._stack, self._principal.name, now).model_copy(update=fields)

    def _describe_change(self, state: ClusterState, change: Change, now: float) -> ImageUpdate:
        member = change.member
        is_edited = any(edit.place == member.place for edit in self._edits)
        variable = member.place.variable if member.place and is_edited else ""
        return ImageUpdate(
            service=member.name,
            old=change.old_name,
            new=change.new_name,
            fixes=tuple(list_fixes(state, change, now) or ())[:FIXES_MAX],
            stored_variable=variable if variable in list_variable_names(state, self._stack) else "",
        )

    async def _load_planner(
        self, edits: set[Edit], changes: Sequence[Change], accepted_risks: Sequence[str] = ()
    ) -> Planner:
        """Parse the stored files with some edits."""
        current = self._state.current_deployment(self._stack)
        assert current is not None, "its services were listed"
        # Every other image stays as it is, whatever its pull policy says.
        digests = {}
        for service in list_services(self._state, self._stack):
            image = ImageReference.parse(service.spec.template.image)
            if image and image.digest and not is_pushed(image.repository):
                digests[service.spec.name] = image.digest
        digests |= {change.member.name: change.image.digest for change in changes}

        files = await asyncio.to_thread(apply_edits, self._source.files, edits)
        main_name, *override_names = self._source.project.compose_files
        request = DeployRequest(
            filename=main_name,
            compose=files[main_name],
            overrides=[ComposeFileText(filename=name, compose=files[name]) for name in override_names],
            files=files,
            variables={edit.place.variable: edit.text for edit in edits if edit.place.variable},
            edits=identify_source(current.value),
            digests=digests,
            starts=False,
            rehearsal="first",
            accepted_risks=list(accepted_risks),
        )
        return await Planner.load(self._agent, self._stack, Inputs(request, {}, self._principal))
