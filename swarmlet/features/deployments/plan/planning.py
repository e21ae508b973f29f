"""Plan a deployment, and commit what the gate decides: its activation, or the status in which it waits.

The node that receives a request plans it first, so that the client learns of an error or a risk at once. The leader
plans it again with the same code after each wait, since the cluster may have changed.
"""

import asyncio
from typing import Self

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.schema.stacks import DeployReply
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.inputs import Inputs, build_input_writes
from swarmlet.features.deployments.plan.risk_views import build_risk_views
from swarmlet.features.deployments.plan.workflow import StackUpdate
from swarmlet.model.certificates import ORDERS
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned, build_write, merge_all, put
from swarmlet.model.warnings import load_warnings
from swarmlet.workloads.controllers.stacks.deployments import index_specs_by_name, list_services
from swarmlet.workloads.controllers.stacks.lifecycle import build_input_deletion, build_supersession

WARNINGS_MAX = 50


class Planner:
    """Builds the next transaction of one deployment. Its methods raise `AdmissionError`."""

    def __init__(self, agent: AgentContext, inputs: Inputs, update: StackUpdate) -> None:
        self._agent = agent
        self.inputs = inputs
        self.update = update
        self.reply = DeployReply(revision=0, changed=[])
        """The description of the transaction that was built last."""
        self.is_applied = False
        """Whether that transaction makes the deploy's changes, if there are any."""

    @classmethod
    async def load(cls, agent: AgentContext, stack: StackName, inputs: Inputs) -> Self:
        """Parse and validate a request."""
        update = await StackUpdate.load(agent, inputs.principal, stack, inputs.request, inputs.secrets)
        return cls(agent, inputs, update)

    async def build(self, deployment: Deployment, stored: Versioned[Deployment] | None) -> Transaction:
        """Return the next transaction of a deployment. `stored` is its record, or None if it has none yet.

        The transaction is empty if the client must first upload the files that `reply` names.
        """
        # `changes` would deploy the stack right now. Whether it is committed is decided below.
        changes = await self.update.build_transaction(deployment, is_dry_run=False)
        self.is_applied = False
        if self.update.bundles.missing:
            self.reply = DeployReply(revision=0, changed=[], missing_bundles=self.update.bundles.missing)
            return Transaction((), ())
        self.reply = await self.update.describe(changes)

        effects = self.update.effects
        state = effects.before.state
        now = effects.before.now
        warnings = tuple(warning[:REASON_CHARS_MAX] for warning in self.reply.warnings[:WARNINGS_MAX])
        deployment = gate.with_risks(deployment, effects.risks, self.inputs.request.accepted_risks, now)
        deployment = deployment.model_copy(update={"warnings": warnings})
        # A deploy that activates nothing need not wait for a snapshot, unless it has to be cloned.
        is_blocked = effects.is_blocked and (effects.activated is not None or deployment.rehearsal is not None)
        wait = gate.choose_wait(deployment, is_blocked=is_blocked)
        # The plan was made on a later state than the one that the record, or its number, was taken from.
        unchanged_record = RevisionPrecondition(deployment.key, stored.revision if stored else 0)

        if wait is not None:
            # The deployment must wait, or ends after its rehearsal. `changes` is discarded, so no service changes.
            deployment = deployment.with_status(wait, now)
            transaction = await asyncio.to_thread(self._build_wait, state, deployment, stored)
        elif effects.activated is not None:
            # It is activated. `changes` already writes its record, but without the findings of this plan.
            findings = {"warnings": warnings, "risks": deployment.risks, "approvals": deployment.approvals}
            deployment = effects.activated.model_copy(update=findings)
            transaction = _replace_record(changes, deployment)
        elif stored is not None:
            # The stack already has these services, so the record that the client has opened ends as unchanged.
            deployment = deployment.with_status(DeploymentStatus.UNCHANGED, now, reserved_images=())
            transaction = changes.merge(build_write(deployment, stored))
        else:
            return self._join_current(state, changes, deployment).with_preconditions(unchanged_record)

        self.is_applied = wait is None
        self._describe(deployment)
        # Older waiting deployments are superseded. The stored request is needed only while this one waits.
        steps = [transaction, build_supersession(state, deployment, now)]
        if not deployment.status.is_waiting:
            steps.append(build_input_deletion(state, deployment))
        reason = changes.reason if self.is_applied else f"deployment {deployment.number} of {deployment.stack}: {wait}"
        return merge_all(steps, reason).with_preconditions(unchanged_record)

    def describe_repetition(self, deployment: Deployment) -> None:
        """Set `reply` for a request whose deployment was planned before, so that nothing is applied twice."""
        changed = [service_id(deployment.stack, name) for name in (*deployment.changed, *deployment.adjusted)]
        self.reply = DeployReply(revision=0, changed=list(changed), warnings=load_warnings(deployment.warnings))
        self.is_applied = False
        self._describe(deployment)

    def _join_current(self, state: ClusterState, changes: Transaction, request: Deployment) -> Transaction:
        """Answer with the current deployment if a request has no record and changes nothing, so it adds no history."""
        current = state.current_deployment(request.stack)
        assert current is not None, "a stack's first deploy activates a deployment"
        self.is_applied = True
        self._describe(current.value)
        # It still withdraws older requests: their author now wants what is running.
        withdrawal = build_supersession(state, request, self.update.effects.before.now, by="a later request")
        transaction = changes.merge(withdrawal)
        # People deploy again after fixing a DNS record or freeing a port. Rewriting the stack records that request.
        if _has_retries_waiting(self.update.effects.before):
            transaction = transaction.merge(state.stacks[request.stack].build_update())
        return transaction

    def _describe(self, deployment: Deployment) -> None:
        """Add a deployment's number, status and risks to `reply`."""
        self.reply.deployment = deployment.number
        self.reply.status = deployment.status
        self.reply.risks = build_risk_views(deployment)

    def _build_wait(
        self, state: ClusterState, deployment: Deployment, stored: Versioned[Deployment] | None
    ) -> Transaction:
        """Return the transaction that records a deployment's new status, and changes nothing else of its stack."""
        # A deployment that was only to be rehearsed has ended, so the registry need not keep its images.
        if deployment.status.is_outcome:
            return build_write(deployment.model_copy(update={"reserved_images": ()}), stored)
        # The first plan has already stored the request and pinned the images.
        was_planned_before = stored is not None and stored.value.status is not DeploymentStatus.BUILDING
        if was_planned_before:
            return build_write(deployment, stored)

        # Pin the images to their digests now, so that what is rehearsed and approved is what gets deployed.
        after = self.update.effects.after
        specs = index_specs_by_name(list_services(after, deployment.stack))
        digests = {}
        reserved = {f"{upload.repository}@{upload.digest}" for upload in self.update.bundles.uploads}
        for name, spec in specs.items():
            _, _, digest = spec.template.image.partition("@")
            if digest:
                digests[name] = digest
                reserved.add(spec.template.image)

        # Store the request for the later plans. Its `based_on` has been checked by this plan, and is not checked again.
        request = self.inputs.request.model_copy(update={"digests": digests, "based_on": None})
        inputs = build_input_writes(state, self._agent.vault, deployment, self.inputs._replace(request=request))

        planned = after.current_deployment(deployment.stack)
        assert planned is not None
        fields = {
            "reserved_images": tuple(sorted(reserved)),
            "source": planned.value.source,
            "is_edit": planned.value.is_edit,
        }
        waiting = deployment.model_copy(update=fields)
        record = build_write(waiting, stored) if stored else gate.build_opening(state, waiting)
        stack_spec = StackSpec(name=deployment.stack, services=specs)
        return self.update.images.protect(state, stack_spec, record.merge(inputs), self.update.bundles.uploads)


def _replace_record(transaction: Transaction, deployment: Deployment) -> Transaction:
    """Return a transaction that writes this version of a deployment, instead of the one that it had."""
    operations = []
    for operation in transaction.operations:
        operations.append(put(deployment.key, deployment) if operation.key == deployment.key else operation)
    return replace(transaction, operations=tuple(operations))


def _has_retries_waiting(snapshot: ClusterSnapshot) -> bool:
    """Return whether a certificate order or a port has failed. Both are retried at a deploy."""
    has_failed_order = any(stored.value.problem for stored in snapshot.state.tables[ORDERS].objects.values())
    return has_failed_order or any(node.node_problems.ports for node in snapshot.observed.nodes.values())
