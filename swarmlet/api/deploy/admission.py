"""The slow parts of a deploy's admission, kept off the loop: registries are asked, and CEL rules run in a thread."""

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
    """Of one request. Its transaction may be made several times; registries are asked once for each policy."""

    def __init__(self) -> None:
        self._verified_under: SecurityPolicy | None = None
        self._pins: Mapping[str, Mapping[str, str]] = {}
        self._unverified: Mapping[str, str] = {}

    async def deploy(self, state: ClusterState, spec: StackSpec, context: AdmissionContext, salt: str) -> Transaction:
        """Raises `Refused`."""
        policy = effective_policy(state, spec.name)
        if not policy.signers and not policy.rules:
            return stacks.deploy(state, spec, time.time(), context, salt)
        state = state.copy()  # the replica goes on changing meanwhile
        if policy.signers:
            spec = await self._pinned(spec, policy)
            context = replace(context, unverified=self._unverified)
        return await asyncio.to_thread(stacks.deploy, state, spec, time.time(), context, salt)

    async def _pinned(self, spec: StackSpec, policy: SecurityPolicy) -> StackSpec:
        from swarmlet.images.signing.verifier import verify_images

        if policy != self._verified_under:
            images = {each.template.image for each in spec.services.values()}
            self._pins, self._unverified = await verify_images(images, policy)
            self._verified_under = policy
        services = {}
        for name, each in spec.services.items():
            template = each.template.model_copy(update=self._pins.get(each.template.image))
            services[name] = each.model_copy(update={"template": template})
        return spec.model_copy(update={"services": services})
