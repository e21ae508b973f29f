"""The slow parts of deploy admission, kept off the event loop: registry queries and CEL rule evaluation."""

import asyncio
import time
from collections.abc import Mapping

from msgspec.structs import replace

from swarmlet.model.policy import SecurityPolicy
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.controllers.stacks import commands as stacks


class DeployAdmission:
    """Admission checks for one deploy request. Image verification is cached across transaction retries."""

    def __init__(self) -> None:
        self._verified_under: SecurityPolicy | None = None
        self._pins: Mapping[str, Mapping[str, str]] = {}
        self._unverified: Mapping[str, str] = {}

    async def build_transaction(
        self, state: ClusterState, spec: StackSpec, context: AdmissionContext, salt: str
    ) -> Transaction:
        """Verify image signatures and policy rules, and return the deploy's transaction. Raises `Refused`."""
        policy = effective_policy(state, spec.name)
        if not policy.signers and not policy.rules:
            return stacks.build_deploy(state, spec, time.time(), context, salt)
        state = state.copy()  # the live state keeps changing
        if policy.signers:
            spec = await self._pin_images(spec, policy)
            context = replace(context, unverified=self._unverified)
        return await asyncio.to_thread(stacks.build_deploy, state, spec, time.time(), context, salt)

    async def _pin_images(self, spec: StackSpec, policy: SecurityPolicy) -> StackSpec:
        from swarmlet.images.signing.verifier import verify_images

        if policy != self._verified_under:
            images = {service.template.image for service in spec.services.values()}
            self._pins, self._unverified = await verify_images(images, policy)
            self._verified_under = policy
        services = {}
        for name, service in spec.services.items():
            template = service.template.model_copy(update=self._pins.get(service.template.image))
            services[name] = service.model_copy(update={"template": template})
        return spec.model_copy(update={"services": services})
