"""Before admission, pin the images of a deploy or a debug container to digests, and verify their signatures.

An image is refused if its registry lacks it, denies access or limits requests, unless the cluster or a node has it.
After any other failure it stays as it is, with a warning: nodes may reach a registry that this voter cannot. Admission
then rejects it if it needs a signature or a scan.
Images that exist only on the nodes cause no registry request.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.catalog.changes import build_use
from swarmlet.features.images.catalog.queries import find_image, platforms_of
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.signing.signatures import ImageUnverified
from swarmlet.features.images.upstream.platforms import has_same_content, list_architectures
from swarmlet.features.images.upstream.resolver import ResolvedImage
from swarmlet.model.access import Principal
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import UNBUILT_DIGEST, ImageManifest, is_pushed
from swarmlet.model.objects import SERVICES
from swarmlet.model.policy import VulnerabilityAction
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.spec import ServiceMode, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.node.registries.errors import ForbiddenAddress, ImageNotFound, RateLimited, UpstreamDenied, UpstreamError
from swarmlet.node.registries.short_names import LOCAL, parse_remote_name
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.policies.requirements import signers_for_image
from swarmlet.workloads.admission.policies.vulnerabilities import get_vulnerability_policy
from swarmlet.workloads.admission.refusals import format_name_list
from swarmlet.workloads.admission.tenancy import may_pull_image
from swarmlet.workloads.controllers.stacks.commands import services_of_stack

DEFINITE_ERRORS = (ImageNotFound, UpstreamDenied, RateLimited, ForbiddenAddress)
"""The errors for which an image is refused, unless a node has it. After any other, nodes may still be able to pull."""


class _Lookup(Struct, frozen=True):
    """A request to resolve an image's name to a digest."""

    name: str
    keys: tuple[str, ...]
    """The public keys of which one must have signed the image. Empty if it needs no signature."""
    pull_policy: PullPolicy


class _Outcome(Struct, frozen=True):
    """The result of a lookup. An image that exists only on the nodes has neither `image` nor `error`."""

    image: ResolvedImage | None = None
    error: UpstreamError | ImageUnverified | None = None
    is_missing: bool = False
    """Its registry does not deliver it, and no node could start it without a pull."""


class ImagePinner:
    """Pins the images of one request. It asks each upstream registry once, even if the transaction is retried."""

    def __init__(self, agent: AgentContext, principal: Principal, stack: StackName) -> None:
        self._agent = agent
        self._principal = principal
        self._stack = stack
        self._outcomes: dict[_Lookup, _Outcome] = {}
        self.unverified: dict[str, str] = {}
        """By image: why its signature could not be verified."""
        self.unbuilt: frozenset[str] = frozenset()
        """In a dry run: the images that the deploy would build."""
        self.warnings: list[str] = []
        self.moved_tags: list[str] = []
        """The services that get another image only because an upstream tag has moved, without asking for that."""
        self.refuses_missing = True
        """Whether an upstream image must exist. A restore clears this, so that a deleted image cannot block it."""

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def pin_stack(self, spec: StackSpec, *, is_dry_run: bool, digests: Mapping[str, str]) -> StackSpec:
        """Return the spec with pinned images. Raises `AdmissionError` for an unavailable image or a wrong architecture.

        A dry run does not require the images that the deploy would build. `digests` gives fixed digests by service.
        """
        requested = {name: _with_digest(service, digests.get(name)) for name, service in spec.services.items()}
        spec = spec.model_copy(update={"services": requested})
        lookups = {name: self._plan_lookup(service.template) for name, service in spec.services.items()}
        await self._run_lookups({lookup for lookup in lookups.values() if lookup}, is_dry_run)
        self.warnings = []
        services = {}
        refusals = list[AdmissionRefusal]()
        for name, service in spec.services.items():
            outcome = self._outcomes[lookup] if (lookup := lookups[name]) else _Outcome()
            outcome = self._keep_equivalent_pin(service, outcome)
            template = self._apply(service.template, outcome)
            written = service.image_as_written
            manifest = outcome.image.manifest if outcome.image else self._find_recorded(template)
            architectures = list_architectures(manifest) if manifest else None
            services[name] = service.model_copy(
                update={
                    "template": template,
                    # The name from the Compose file is stored only if pinning has changed it.
                    "written_image": "" if written == template.image else written,
                    "placement": service.placement.model_copy(update={"architectures": architectures}),
                }
            )
            key = SERVICES + service_id(self._stack, service.name)
            if is_dry_run and service.template.image.endswith(UNBUILT_DIGEST):
                self._note_unbuilt(service)
            else:
                is_pinned = template is not service.template  # `_apply` returns its argument if it finds no digest
                problems = self._find_problems(service, outcome, is_pinned=is_pinned)
                refusals += [AdmissionRefusal(rule, key, message, key="image") for rule, message in problems]
        if refusals:
            raise AdmissionError(*refusals)
        self.moved_tags = [name for name in services if self._has_moved(spec.services[name], services[name])]
        return spec.model_copy(update={"services": services})

    async def pin_template(self, template: TaskTemplate) -> TaskTemplate:
        """Return a template with its image pinned, or unchanged if that is impossible."""
        if (lookup := self._plan_lookup(template)) is None:
            return template
        await self._run_lookups({lookup}, is_dry_run=False)
        return self._apply(template, self._outcomes[lookup])

    def protect(
        self, state: ClusterState, spec: StackSpec, deploy: Transaction, uploads: Iterable[ImageManifest]
    ) -> Transaction:
        """Make a deploy's transaction require its images and bundles, and invalidate garbage collections under way."""
        # A deploy that changes nothing needs to protect only its uploads.
        names = {service.template.image for service in spec.services.values()} if deploy.operations else set()
        images = filter(None, (find_image(state, name) for name in sorted(names)))
        uses = [build_use(state, manifest) for manifest in (*images, *uploads)]
        if not uses:
            return deploy
        # All uses have the same write, which invalidates garbage collections. So only the first is merged whole.
        protected = deploy.merge(uses[0])
        for use in uses[1:]:
            protected = protected.with_preconditions(*use.compares)
        return protected

    def _find_recorded(self, template: TaskTemplate) -> ImageManifest | None:
        return find_image(self._state, template.image) if _has_digest(template.image) else None

    def _keep_equivalent_pin(self, service: ServiceSpec, outcome: _Outcome) -> _Outcome:
        """Keep a service's digest if its tag has moved only for platforms that no node has."""
        stored = self._state.services.get(service_id(self._stack, service.name))
        resolved = outcome.image
        if stored is None or resolved is None or _has_digest(service.template.image):
            return outcome
        deployed = stored.value.spec.template
        is_same_tag = deployed.image.partition("@")[0] == resolved.name.partition("@")[0]
        manifest = self._find_recorded(deployed) if is_same_tag and deployed.signed_by == resolved.signed_by else None
        if manifest and has_same_content(
            manifest, resolved.manifest, self._agent.get(ImageServices).resolver.list_machines()
        ):
            return _Outcome(resolved.model_copy(update={"name": deployed.image, "manifest": manifest}))
        return outcome

    def _has_moved(self, written: ServiceSpec, pinned: ServiceSpec) -> bool:
        """Return whether an unchanged upstream name now has another digest, and the service did not ask for a pull."""
        template = written.template
        stored = self._state.services.get(service_id(self._stack, written.name))
        if stored is None or template.pull_policy is not PullPolicy.MISSING or _is_pushed_name(template.image):
            return False
        deployed = stored.value.spec
        is_same_name = deployed.image_as_written == written.image_as_written
        deployed_image = deployed.template.image
        return is_same_name and _has_digest(deployed_image) and deployed_image != pinned.template.image

    def _note_unbuilt(self, service: ServiceSpec) -> None:
        self.unbuilt |= {service.template.image}
        self.unverified[service.template.image] = "it must first be built with 'swarmlet image build'"
        if get_vulnerability_policy(self._state, self._stack).action is VulnerabilityAction.BLOCK:
            id_ = service_id(self._stack, service.name)
            self.warnings.append(f"{id_}: the deploy will scan its new image, and the policy may then reject it")

    def _plan_lookup(self, template: TaskTemplate) -> _Lookup | None:
        """Return how to resolve a template's image, or None if no registry is to be asked about it."""
        name = template.image
        policy = effective_policy(self._state, self._stack)
        image = ImageReference.parse(name)
        if image is None or not may_pull_image(self._principal, self._stack, name):
            return None
        keys = tuple(signer.public_key for signer in signers_for_image(image, policy.signers))
        if policy.registries and not any(map(image.is_within, policy.registries)) and not is_pushed(image.repository):
            self.unverified[name] = "only allowed registries are queried"
            return None
        if parse_remote_name(name) is None:
            return None  # an image id or a `localhost/` image
        if policy.signers and not image.registry:
            return None  # admission rejects it, since it is unknown which signers apply to a short name
        needs_no_registry = template.pull_policy is PullPolicy.NEVER and not keys and not is_pushed(image.repository)
        return None if needs_no_registry else _Lookup(name, keys, template.pull_policy)

    async def _run_lookups(self, lookups: set[_Lookup], is_dry_run: bool) -> None:
        """Resolve images in parallel, and store the results in `_outcomes`."""

        async def run(lookup: _Lookup) -> None:
            try:
                if not lookup.keys and await self._is_only_on_nodes(lookup):
                    self._outcomes[lookup] = _Outcome()
                    return
                resolve = self._agent.get(ImageServices).resolver.resolve
                image = await resolve(lookup.name, lookup.keys, is_dry_run=is_dry_run)
                self._outcomes[lookup] = _Outcome(image)
            except (UpstreamError, ImageUnverified) as error:
                is_missing = isinstance(error, DEFINITE_ERRORS) and not await self._is_preloaded(lookup)
                self._outcomes[lookup] = _Outcome(error=error, is_missing=is_missing)

        async with asyncio.TaskGroup() as group:
            for lookup in lookups:
                # An upstream registry is asked only once. The cluster's own is read again on each attempt.
                if lookup not in self._outcomes or _is_pushed_name(lookup.name):
                    group.create_task(run(lookup))

    async def _is_only_on_nodes(self, lookup: _Lookup) -> bool:
        """Return whether the name means an image in the nodes' own engines, so that no registry needs to be asked."""
        image = ImageReference.parse(lookup.name)
        images = self._agent.get(ImageServices)
        assert image is not None
        if is_pushed(image.repository) or image.repository in self._state.image_manifests:
            return False  # the repository belongs to the cluster's registry, or is cached there
        nodes = self._agent.membership.observed().nodes.values()
        if not any(node.facts and node.facts.runtime == "podman" for node in nodes):
            return True  # no node could pull it
        if image.registry or lookup.pull_policy is PullPolicy.ALWAYS:
            return False  # the service names a registry, or asks for a pull
        # The name is short, such as `web`. If the cluster has pulled it before, an image that nodes have under that
        # name may just be the result. So only a `localhost/` image counts then.
        if any(find_image(self._state, candidate) for candidate in await images.resolver.expand(image)):
            return await images.preloaded.is_on_any_node(LOCAL + lookup.name)
        return await self._is_preloaded(lookup)

    async def _is_preloaded(self, lookup: _Lookup) -> bool:
        """Return whether some node could start the image without a pull."""
        if lookup.pull_policy is PullPolicy.ALWAYS or _is_pushed_name(lookup.name):
            return False
        preloaded = self._agent.get(ImageServices).preloaded
        return preloaded.is_advertised(lookup.name) or await preloaded.is_on_any_node(lookup.name)

    def _apply(self, template: TaskTemplate, outcome: _Outcome) -> TaskTemplate:
        """Return the template with the image that a lookup found, or else the deployed one. Record any warning."""
        name = template.image
        resolved = outcome.image
        warning = ""
        if resolved is not None:
            if resolved.stale_reason:
                warning = f"{name}: using the cluster's cached image, because {resolved.stale_reason}"
            template = template.model_copy(update={"image": resolved.name, "signed_by": resolved.signed_by})
        elif not may_pull_image(self._principal, self._stack, name):
            template = self._keep_deployed_pin(template)  # a more privileged user may have deployed it
        elif outcome.error is not None:
            self.unverified[name] = str(outcome.error)
            # After a registry error, but not after a bad signature, fall back to the digest that is deployed.
            fallback = self._keep_deployed_pin(template) if isinstance(outcome.error, UpstreamError) else template
            if isinstance(outcome.error, DEFINITE_ERRORS):
                is_preloaded = not outcome.is_missing  # after such an error, the lookup has asked the nodes
            else:
                is_preloaded = self._agent.get(ImageServices).preloaded.is_advertised(name)
            has_deployed_pin = fallback is not template  # without a pin, the same object comes back
            if has_deployed_pin and not _is_pushed_name(name):
                template = fallback
                warning = f"{name}: keeping the deployed image, because {outcome.error}"
            elif not _is_pushed_name(name) and not is_preloaded:
                warning = f"{name} was not resolved, so each node will try to pull it: {outcome.error}"
        if warning and warning not in self.warnings:
            self.warnings.append(warning)
        return template

    def _keep_deployed_pin(self, template: TaskTemplate) -> TaskTemplate:
        """Return the template with the digest at which the stack already runs its tag, if it does."""
        declared = ImageReference.parse(template.image)
        for service in services_of_stack(self._state, self._stack).values():
            deployed = service.value.spec.template
            pinned = ImageReference.parse(deployed.image)
            if not (declared and pinned):
                continue
            pins_declared_tag = pinned.digest and not declared.digest and pinned.tag == declared.effective_tag
            if not pins_declared_tag:
                continue
            # Pinning expands a short name, such as `acme/web` to `docker.io/acme/web`.
            is_expanded = not declared.registry and pinned.repository.endswith(f"/{declared.path}")
            if pinned.repository == declared.repository or (is_expanded and not is_pushed(pinned.repository)):
                return template.model_copy(update={"image": deployed.image, "signed_by": deployed.signed_by})
        return template

    def _find_problems(self, service: ServiceSpec, outcome: _Outcome, *, is_pinned: bool) -> Iterator[tuple[str, str]]:
        name = service.template.image
        if outcome.is_missing and _is_pushed_name(name):
            advice = "build or push it, or see 'swarmlet image ls'"
            yield "unknown-image", f"{name} is not in the cluster's registry: {advice}"
        elif outcome.is_missing and self.refuses_missing and not is_pinned:
            is_absent = isinstance(outcome.error, ImageNotFound)
            advice = ", and no node has it: correct the name, or push the image" if is_absent else ""
            yield "unknown-image", f"{name}: {outcome.error}{advice}"
        if outcome.image is not None and (problem := self._check_architectures(service, outcome.image.manifest)):
            yield "wrong-architecture", problem

    def _check_architectures(self, service: ServiceSpec, manifest: ImageManifest) -> str:
        """Return why the service cannot have an image: it fits no node, or not the nodes that run the service now."""
        snapshot = self._agent.take_snapshot()
        supported = list_architectures(manifest)
        # Collect the architecture of each node that the service could use if its image ran everywhere.
        unrestricted_service = service.model_copy(
            update={"placement": service.placement.model_copy(update={"architectures": None})}
        )
        architectures = {}
        for node in snapshot.nodes_up():
            observed = snapshot.observed.nodes.get(node.id)
            facts = observed.facts if observed else None
            if facts and facts.architecture and snapshot.eligibility.allows_service(node, unrestricted_service):
                architectures[node.id] = normalize_architecture(facts.architecture)
        # An image that declares no platform (`supported` is None) is assumed to run everywhere.
        unfit = {node for node in architectures if supported is not None and architectures[node] not in supported}
        if not unfit:
            return ""
        names = format_name_list(sorted(self._state.nodes[node].value.name for node in unfit))
        offered = format_name_list(platforms_of(manifest)) or "no platform"
        problem = f"{service.template.image} is built for {offered}, and cannot run on {names}"
        usable_architecture = next((architectures[node] for node in architectures if node not in unfit), "")
        id_ = service_id(self._stack, service.name)
        runs_on_unfit_node = any(stored.value.node in unfit for stored in self._state.all_tasks_of(id_))
        # Unfit nodes are acceptable if the scheduler can avoid them, and no task runs on one now.
        if usable_architecture and not runs_on_unfit_node:
            if service.mode is ServiceMode.GLOBAL:
                self.warnings.append(f"{id_} skips some nodes: {problem}")
            return ""
        needed = ",".join(sorted({f"linux/{architectures[node]}" for node in unfit}))
        instead = f", or write 'platform: linux/{usable_architecture}'" if usable_architecture else ""
        return f"{problem}: use an image for {needed}{instead}"


def _with_digest(service: ServiceSpec, digest: str | None) -> ServiceSpec:
    """Return the service with its image pinned to `digest`, unless the name already has a digest."""
    if digest is None or _has_digest(service.template.image):
        return service
    image = ImageReference.parse(service.template.image)
    # Spell out the default tag of a name that has none, as the resolver does.
    tag = "" if image is None or image.tag else f":{image.effective_tag}"
    template = service.template.model_copy(update={"image": f"{service.template.image}{tag}@{digest}"})
    return service.model_copy(update={"template": template, "written_image": service.image_as_written})


def _has_digest(name: str) -> bool:
    return "@" in name


def _is_pushed_name(name: str) -> bool:
    image = ImageReference.parse(name)
    return image is not None and is_pushed(image.repository)
