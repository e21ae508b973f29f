"""The shell of a plan, which runs its steps in order. The package's docstring lists them.

The node that receives a request plans it first, so that the client learns of an error or a risk at once. The leader
plans it again with the same code after each wait, since the cluster may have changed.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple, Self

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.schema.stacks import DeployReply
from swarmlet.api.transactions import commit_change, new_salt, preview_change
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.adopted_paths import select_sent_paths
from swarmlet.features.deployments.plan.completion import complete_deploy
from swarmlet.features.deployments.plan.compose_files import add_source_locations
from swarmlet.features.deployments.plan.core import Plan, decide
from swarmlet.features.deployments.plan.deploy_thread import run_in_deploy_thread
from swarmlet.features.deployments.plan.facts import gather_facts
from swarmlet.features.deployments.plan.inputs import Inputs, build_input_writes
from swarmlet.features.deployments.plan.removed_files import load_earlier_listings
from swarmlet.features.deployments.plan.replies import describe_plan, with_deployment
from swarmlet.features.deployments.plan.requests import ParsedRequest, parse_request
from swarmlet.features.deployments.plan.selection import ResolvedRequest, select_changes
from swarmlet.features.deployments.plan.transactions import build_changes, build_transaction, index_pinned_digests
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName
from swarmlet.model.secrets import StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.encryption.state_keys import current_state_key
from swarmlet.workloads.encryption.templates import ensure_state_key


class Step(NamedTuple):
    """The next step of a deployment."""

    transaction: Transaction
    reply: DeployReply
    applies_changes: bool = False
    """Whether the transaction makes the deploy's changes, if there are any. `Planner.finish` must then follow it."""


class Planner:
    """Plans one parsed request, as often as the cluster changes under it. Its methods raise `AdmissionError`."""

    def __init__(self, agent: AgentContext, inputs: Inputs, parsed: ParsedRequest) -> None:
        self._agent = agent
        self.inputs = inputs
        self._parsed = parsed
        self.parsed_stack = parsed.stack
        self._salt = new_salt()
        self._images = ImagePinner(agent, inputs.principal, StackName(parsed.stack.name), pulls=inputs.request.pulls)

    @classmethod
    async def load(cls, agent: AgentContext, stack: StackName, inputs: Inputs) -> Self:
        """Parse and validate a request."""
        return cls(agent, inputs, await parse_request(agent, stack, inputs))

    async def plan(self, deployment: Deployment) -> Plan:
        """Return what a deployment would do now, without passing the gate. Its snapshot is assumed to fit."""
        _, plan = await self._plan(deployment, is_dry_run=False, judges_snapshot=False)
        return plan

    async def preview(self, deployment: Deployment, awaited_digests: Collection[str] = ()) -> tuple[Plan, Transaction]:
        """Return the plan of a dry run, and the transaction to simulate. It has no secrets, so never commit it.

        `awaited_digests` are those of the images that the real request would first give the stack.
        """
        self._images.awaited_digests = awaited_digests
        plans = []

        async def build(_state: ClusterState) -> Transaction:
            _, plan = await self._plan(deployment, is_dry_run=True)
            plans.append(plan)
            return await run_in_deploy_thread(build_changes, plan, plan.activated)

        transaction = await preview_change(self._agent, build)
        return plans[-1], transaction

    async def build_step(self, deployment: Deployment, stored: Versioned[Deployment] | None) -> Step:
        """Plan a deployment, and take it through the gate. `stored` is its record, or None if it has none yet.

        The transaction is empty if the client must first upload the files that the reply names.
        """
        snapshot, plan = await self._plan(deployment, is_dry_run=False)
        if missing := plan.request.mounted_files.missing:
            return Step(Transaction((), ()), DeployReply(revision=0, changed=[], missing_bundles=dict(missing)))

        reply = await describe_plan(self._agent, snapshot, self.parsed_stack, plan)
        ruling = gate.rule(plan, stored, reply.warnings)
        transaction = await run_in_deploy_thread(self._build_transaction, plan, ruling)

        reported = ruling.deployment
        if ruling.passage is gate.Passage.JOINS_CURRENT:
            current = snapshot.state.current_deployment(deployment.stack)
            assert current is not None, "a stack's first deploy activates a deployment"
            reported = current.value
        return Step(transaction, with_deployment(reply, reported), ruling.passage.applies_changes)

    async def commit(
        self, build_step: Callable[[ClusterState], Awaitable[Step]], on_submit: Callable[[Transaction], None]
    ) -> Step:
        """Commit a step as `commit_change` does, and return it with the revision in its reply."""
        steps = []

        async def build(state: ClusterState) -> Transaction:
            steps.append(await build_step(state))
            return steps[-1].transaction

        revision, _ = await commit_change(self._agent, build, on_submit)
        steps[-1].reply.revision = revision
        return steps[-1]

    async def finish(self, step: Step) -> list[str]:
        """Do what follows a committed step, and return the hosts whose certificate has changed."""
        return await complete_deploy(self._agent, self._parsed) if step.applies_changes else []

    async def _plan(
        self, deployment: Deployment, *, is_dry_run: bool, judges_snapshot: bool = True
    ) -> tuple[ClusterSnapshot, Plan]:
        """Return a plan, and the cluster for which it was made. Judging the snapshot visits every file."""
        agent = self._agent
        try:
            resolved = await self._resolve(is_dry_run=is_dry_run)
            key = None if is_dry_run else await self._require_state_key(resolved, deployment)
            snapshot = self._take_snapshot()
            inputs = snapshot.reconcile_input
            request = await run_in_deploy_thread(select_changes, snapshot, agent.vault, key, resolved, deployment)
            facts = await gather_facts(
                agent, inputs, self._parsed, request, is_dry_run=is_dry_run, judges_snapshot=judges_snapshot
            )
        except AdmissionError as refused:
            raise await add_source_locations(refused, self._parsed.files) from refused
        return snapshot, await run_in_deploy_thread(decide, inputs, request, facts)

    async def _resolve(self, *, is_dry_run: bool) -> ResolvedRequest:
        """Pin the images, and read the listings of the mounted directories' earlier versions."""
        agent = self._agent
        images = self._images
        request = self._parsed.request
        spec = await images.pin_stack(self.parsed_stack.spec, is_dry_run=is_dry_run, digests=request.digests)
        sent_paths = select_sent_paths(agent.consensus.replica.state, agent.vault, self.parsed_stack)
        listings = await load_earlier_listings(agent, sent_paths)
        context = agent.admission_context().without_foreign_ports(request.vacated_ports)
        context = replace(context, unverified=images.unverified, unbuilt=images.unbuilt)
        return ResolvedRequest(self._parsed, spec, images.sources, images.warnings, listings, context, self._salt)

    async def _require_state_key(self, resolved: ResolvedRequest, deployment: Deployment) -> StateKey:
        """Return the key that encrypts specs. The cluster's first deploy creates it."""
        agent = self._agent
        key = current_state_key(agent.consensus.replica.state, agent.vault)
        if key is not None:
            return key
        # Creating it is a commit, which a deploy that admission refuses must not cause.
        await run_in_deploy_thread(select_changes, self._take_snapshot(), agent.vault, None, resolved, deployment)
        return await ensure_state_key(agent.consensus, agent.vault)

    def _take_snapshot(self) -> ClusterSnapshot:
        snapshot = self._agent.take_snapshot()
        return replace(snapshot, state=snapshot.state.copy())  # the live state keeps changing

    def _build_transaction(self, plan: Plan, ruling: gate.Ruling) -> Transaction:
        """Return the transaction of a ruling, which stores the request if later plans will need it."""
        if ruling.passage is not gate.Passage.BEGINS_TO_WAIT:
            return build_transaction(plan, ruling)
        # The images keep their digests, so that what is rehearsed and approved is what gets deployed. `based_on` has
        # been checked by this plan, and is not checked again.
        request = self.inputs.request.model_copy(update={"digests": index_pinned_digests(plan), "based_on": None})
        inputs = self.inputs._replace(request=request)
        input_writes = build_input_writes(plan.before.state, self._agent.vault, ruling.deployment, inputs)
        return build_transaction(plan, ruling, input_writes)
