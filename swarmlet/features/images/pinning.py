"""Before admission, pin the images of a deploy or a debug container to digests, and verify their signatures.

An upstream tag keeps its digest (`catalog.pins`) until the request or a service's `pull_policy` asks for a pull.
As with Docker, a pull applies to all the stack's services with that tag. Pushed and loaded tags are always followed.

An image is refused if its registry lacks it, denies access or limits requests, unless the cluster or a node has it.
After any other failure it stays as it is, with a warning: nodes may reach a registry that this voter cannot. Admission
then rejects it if it needs a signature or a scan.
Images that exist only on the nodes cause no registry request.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.catalog.changes import build_uses
from swarmlet.features.images.catalog.pins import KeptImage, PinSources, find_kept_image
from swarmlet.features.images.catalog.queries import find_image, is_loaded, platforms_of
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.signing.signatures import ImageUnverified
from swarmlet.features.images.upstream.platforms import has_same_content, list_architectures
from swarmlet.features.images.upstream.resolver import ResolvedImage
from swarmlet.model.access import Principal
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.image_reference import ImageReference, qualify_as_docker
from swarmlet.model.images import UNBUILT_DIGEST, ImageManifest, is_pushed
from swarmlet.model.objects import SERVICES
from swarmlet.model.policy import VulnerabilityAction
from swarmlet.model.quantities import format_name_list
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.spec import ServiceMode, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.node.registries.errors import ForbiddenAddress, ImageNotFound, RateLimited, UpstreamDenied, UpstreamError
from swarmlet.node.registries.short_names import LOCAL, parse_remote_name
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.policies.requirements import signers_for_image
from swarmlet.workloads.admission.policies.vulnerabilities import get_vulnerability_policy
from swarmlet.workloads.admission.tenancy import may_pull_image
from swarmlet.workloads.controllers.stacks.commands import services_of_stack

DEFINITE_ERRORS = (ImageNotFound, UpstreamDenied, RateLimited, ForbiddenAddress)
"""The errors for which an image is refused, unless a node has it. After any other, nodes may still be able to pull."""
COURTESY_WAIT_S = 1.0
"""How long a deploy waits for a registry that it does not need: for news of a moved tag, or of a revoked signature."""


class _Lookup(Struct, frozen=True):
    """A request to resolve an image's name to a digest."""

    name: str
    keys: tuple[str, ...]
    """The public keys of which one must have signed the image. Empty if it needs no signature."""
    pull_policy: PullPolicy
    kept: str = ""
    """The full name and digest to resolve instead of `name`, if the cluster knows them without a pull."""


class _Outcome(Struct, frozen=True):
    """The result of a lookup. An image that exists only on the nodes has neither `image` nor `error`."""

    image: ResolvedImage | None = None
    error: UpstreamError | ImageUnverified | None = None
    is_missing: bool = False
    """Its registry does not deliver it, and no node could start it without a pull."""
    is_outdated: bool = False
    """A kept image's tag has moved in its registry."""


class ImagePinner:
    """Pins the images of one request. It asks each upstream registry once, even if the transaction is retried."""

    def __init__(self, agent: AgentContext, principal: Principal, stack: StackName, *, pulls: bool = False) -> None:
        """Create a pinner. With `pulls`, it looks up upstream tags again, except under `pull_policy: never`."""
        self._agent = agent
        self._principal = principal
        self._stack = stack
        self._pulls = pulls
        self.sources: PinSources | None = None
        """Where the digests of the last `pin_stack` came from. None in a dry run, which writes no pins."""
        self._outcomes: dict[_Lookup, _Outcome] = {}
        self.unverified: dict[str, str] = {}
        """By image: why its signature could not be verified."""
        self.unbuilt: frozenset[str] = frozenset()
        """In a dry run: the images that the deploy would build."""
        self.warnings: list[WarningText] = []
        self.awaited_digests: Collection[str] = ()
        """In a dry run: the digests of the images that the deploy would first copy from another stack."""
        self.refuses_missing = True
        """Whether an upstream image must exist. A restore clears this, so that a deleted image cannot block it."""

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def pin_stack(self, spec: StackSpec, *, is_dry_run: bool, digests: Mapping[str, str]) -> StackSpec:
        """Return the spec with pinned images. Raises `AdmissionError` for an unavailable image or a wrong architecture.

        A dry run does not require the images that the deploy would build. `digests` gives fixed digests by service.
        """
        # Decide for each service whether its tag keeps the digest that the cluster already knows (a "kept" image), or
        # is looked up in its registry again (a "pull"). Then resolve all images at once.
        requested = {name: _with_digest(service, digests.get(name)) for name, service in spec.services.items()}
        kept_images = {name: await self._find_kept(service) for name, service in spec.services.items()}
        to_pull = self._select_services_to_pull(spec, kept_images)
        lookups = {}
        for name, service in requested.items():
            lookups[name] = await self._plan_service_lookup(service, kept_images[name], is_pulled=name in to_pull)
        await self._run_lookups({lookup for lookup in lookups.values() if lookup}, is_dry_run)

        # Rewrite each service with its result, and collect the reasons to refuse the deploy.
        self.warnings = []  # a retried transaction calls this method again
        confirmed_services = []
        services = {}
        refusals = list[AdmissionRefusal]()
        for name, service in requested.items():
            outcome = self._outcomes[lookup] if (lookup := lookups[name]) else _Outcome()
            outcome = self._keep_equivalent_pin(service, outcome)
            template = self._apply(service.template, outcome)
            is_pinned = template is not service.template  # `_apply` returns its argument if it finds no digest
            if is_pinned and lookup and not lookup.keys and template.pull_policy is PullPolicy.NEVER:
                # `never` forbids a pull from upstream. A node must still get the pinned image from the cluster.
                template = template.model_copy(update={"pull_policy": PullPolicy.MISSING})
            # With a `stale_reason`, the image came from the cluster's cache, and the registry has not confirmed it.
            if name in to_pull and outcome.image is not None and not outcome.image.stale_reason:
                confirmed_services.append(name)
            name_as_written = service.image_as_written
            manifest = outcome.image.manifest if outcome.image else self._find_recorded(template)
            architectures = list_architectures(manifest) if manifest else None
            services[name] = service.model_copy(
                update={
                    "template": template,
                    # The name from the Compose file is stored only if pinning has changed it.
                    "written_image": "" if name_as_written == template.image else name_as_written,
                    "placement": service.placement.model_copy(update={"architectures": architectures}),
                }
            )
            key = SERVICES + service_id(self._stack, service.name)
            is_awaited = outcome.is_missing and service.template.image.endswith(tuple(self.awaited_digests))
            if is_dry_run and (is_awaited or service.template.image.endswith(UNBUILT_DIGEST)):
                self._note_unbuilt(service)
            else:
                problems = self._find_problems(service, outcome, is_pinned=is_pinned)
                refusals += [AdmissionRefusal(rule, key, message, key="image") for rule, message in problems]
        if refusals:
            raise AdmissionError(*refusals)

        # Remember where the digests came from, for `build_pin_updates`.
        services_with_digest = [name for name, service in requested.items() if _has_digest(service.template.image)]
        self.sources = None if is_dry_run else PinSources(confirmed_services, services_with_digest)
        return spec.model_copy(update={"services": services})

    async def pin_template(self, template: TaskTemplate) -> TaskTemplate:
        """Return a template with its image pinned, or unchanged if that is impossible."""
        if (lookup := self._plan_lookup(template)) is None:
            return template
        await self._run_lookups({lookup}, is_dry_run=False)
        return self._apply(template, self._outcomes[lookup])

    async def is_available(self, name: str) -> bool:
        """Return whether a registry or the cluster's cache has an image that the stack may use. Records nothing."""
        if ImageReference.parse(name) is None:
            return False
        if (lookup := self._plan_lookup(TaskTemplate(image=name, pull_policy=PullPolicy.ALWAYS))) is None:
            return False
        await self._run_lookups({lookup}, is_dry_run=True)
        return self._outcomes[lookup].image is not None

    def protect(
        self, state: ClusterState, spec: StackSpec, deploy: Transaction, uploads: Iterable[ImageManifest]
    ) -> Transaction:
        """Make a deploy's transaction require its images and bundles, and invalidate garbage collections under way."""
        # A deploy that changes nothing needs to protect only its uploads.
        names = {service.template.image for service in spec.services.values()} if deploy.operations else set()
        return deploy.merge(build_uses(state, names, uploads))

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
        # A new digest would replace the service's tasks, although every node would get the same image as before.
        if manifest and has_same_content(
            manifest, resolved.manifest, self._agent.get(ImageServices).resolver.list_machines()
        ):
            return replace(outcome, image=resolved.model_copy(update={"name": deployed.image, "manifest": manifest}))
        return outcome

    async def _list_candidates(self, name: str) -> list[ImageReference]:
        """Return the upstream images that a name can mean: for a short name, one for each search registry."""
        image = parse_remote_name(name)
        if image is None or is_pushed(image.repository):
            return []
        if image.registry:
            return [image]
        with suppress(UpstreamError):  # the lookup reports it
            return await self._agent.get(ImageServices).resolver.expand(image)
        return []

    async def _find_kept(self, service: ServiceSpec) -> KeptImage | None:
        """Return the image that a service's upstream tag means without a pull, if there is one."""
        name = service.template.image
        if _has_digest(name) or _is_pushed_name(name):
            return None
        candidates = await self._list_candidates(name)
        return find_kept_image(self._state, self._stack, service, candidates)

    def _select_services_to_pull(self, spec: StackSpec, kept_images: Mapping[str, KeptImage | None]) -> set[str]:
        """Return the services whose tag is pulled, for their own sake or for that of another service with the tag."""
        tags = {name: qualify_as_docker(service.template.image) for name, service in spec.services.items()}
        pulled_tags = set()
        for name, service in spec.services.items():
            if self._asks_for_pull(service, kept_images[name]):
                pulled_tags.add(tags[name])
        return {name for name, tag in tags.items() if tag in pulled_tags}

    def _asks_for_pull(self, service: ServiceSpec, kept: KeptImage | None) -> bool:
        """Return whether this deploy looks up a service's tag in its registry."""
        policy = service.template.pull_policy
        if policy is PullPolicy.NEVER:
            return False
        if kept is None or self._pulls or policy is PullPolicy.ALWAYS:
            return True
        age_s = self._agent.clocks.now() - kept.pulled_at
        return service.pull_refresh_s is not None and age_s >= service.pull_refresh_s

    async def _plan_service_lookup(
        self, service: ServiceSpec, kept: KeptImage | None, *, is_pulled: bool
    ) -> _Lookup | None:
        """Return how to resolve a service's image, or None if no registry is to be asked about it.

        Args:
            kept: The image that the service's tag means without a pull, if the cluster knows one.
            is_pulled: Whether this deploy looks the tag up in its registry again.
        """
        template = service.template
        name = template.image
        if _has_digest(service.image_as_written):  # the Compose file names a digest
            return self._plan_lookup(template)
        if _has_digest(name):  # the deploy request has added a digest
            return self._plan_lookup(template, await self._qualify_fixed(service, kept), is_from_cluster=True)
        if kept is None and not is_pulled:  # only under `pull_policy: never`
            return self._plan_lookup(template)

        if template.pull_policy is PullPolicy.NEVER:
            # An image that was loaded into the nodes' engines is not replaced by the cluster's image of the same name.
            stored = self._state.services.get(service_id(self._stack, service.name))
            runs_unpinned = stored is not None and not _has_digest(stored.value.spec.template.image)
            has_own_pin = kept is not None and kept.is_own and not runs_unpinned
            if not has_own_pin and await self._is_preloaded(_Lookup(name, (), PullPolicy.NEVER)):
                return self._plan_lookup(template)
        return self._plan_lookup(template, kept.name if kept and not is_pulled else "", is_from_cluster=True)

    async def _qualify_fixed(self, service: ServiceSpec, kept: KeptImage | None) -> str:
        """Return the full name under which the cluster knows a service's image with a digest, or "" if it does not."""
        name = service.template.image
        digest = name.partition("@")[2]
        if kept and kept.name.endswith(digest):
            return kept.name
        for image in await self._list_candidates(name):
            if find_image(self._state, image.pinned_to(digest)):
                return image.pinned_to(digest)
        # Recording a manifest can fail, so the catalog's silence does not make the image a local one.
        stored = self._state.services.get(service_id(self._stack, service.name))
        return _qualify_as_deployed(name, stored.value.spec) if stored else ""

    def _note_unbuilt(self, service: ServiceSpec) -> None:
        """In a dry run, note that a service's image is not built yet, so it can be neither verified nor scanned."""
        self.unbuilt |= {service.template.image}
        self.unverified[service.template.image] = "it must first be built with 'swarmlet image build'"
        if get_vulnerability_policy(self._state, self._stack).action is VulnerabilityAction.BLOCK:
            id_ = service_id(self._stack, service.name)
            self.warnings.append(
                WarningKind.SCAN_AFTER_BUILD.describe(
                    f"{id_}: the deploy will scan its new image, and the policy may then reject it"
                )
            )

    def _plan_lookup(self, template: TaskTemplate, kept: str = "", *, is_from_cluster: bool = False) -> _Lookup | None:
        """Return how to resolve a template's image, or None if no registry is to be asked about it.

        Args:
            kept: The full name and digest to resolve instead of the template's image, or "".
            is_from_cluster: Resolve the image in spite of `pull_policy: never`, which otherwise leaves it to the nodes.
        """
        name = template.image
        policy = effective_policy(self._state, self._stack)
        image = ImageReference.parse(name)
        if image is None or not may_pull_image(self._principal, self._stack, name):
            return None
        # If the policy names signers for this image, one of their keys must have signed it.
        keys = tuple(signer.public_key for signer in signers_for_image(image, policy.signers))
        # The stack's policy may limit the registries. Any other registry is not even contacted.
        if policy.registries and not any(map(image.is_within, policy.registries)) and not is_pushed(image.repository):
            self.unverified[name] = "only allowed registries are queried"
            return None
        if parse_remote_name(name) is None:
            return None  # an image id or a `localhost/` image
        if policy.signers and not image.registry:
            return None  # admission rejects it, since it is unknown which signers apply to a short name
        needs_no_registry = template.pull_policy is PullPolicy.NEVER and not keys and not is_pushed(image.repository)
        return None if needs_no_registry and not is_from_cluster else _Lookup(name, keys, template.pull_policy, kept)

    async def _run_lookups(self, lookups: set[_Lookup], is_dry_run: bool) -> None:
        """Resolve images in parallel, and store the results in `_outcomes`."""

        async def run(lookup: _Lookup) -> None:
            try:
                if not lookup.keys and await self._is_only_on_nodes(lookup):  # no `keys`: no signature is required
                    self._outcomes[lookup] = _Outcome()  # no image and no error: the name stays as it is
                    return
                image = await self._resolve(lookup, is_dry_run)
                self._outcomes[lookup] = _Outcome(image, is_outdated=await self._is_outdated(lookup, image))
            except (UpstreamError, ImageUnverified) as error:
                is_missing = isinstance(error, DEFINITE_ERRORS) and not await self._is_preloaded(lookup)
                self._outcomes[lookup] = _Outcome(error=error, is_missing=is_missing)

        async with asyncio.TaskGroup() as group:
            for lookup in lookups:
                # An upstream registry is asked only once. The cluster's own is read again on each attempt.
                if lookup not in self._outcomes or _is_pushed_name(lookup.name):
                    group.create_task(run(lookup))

    async def _resolve(self, lookup: _Lookup, is_dry_run: bool) -> ResolvedImage:
        """Resolve an image and verify its signature. Raises `UpstreamError` or `ImageUnverified`."""
        resolve = self._agent.get(ImageServices).resolver.resolve
        manifest = find_image(self._state, lookup.kept) if lookup.kept else None
        if lookup.keys and manifest and manifest.signatures:
            # If the registry is slow, the resolver verifies the recorded signatures. They may be of other keys.
            with suppress(UpstreamError):
                return await resolve(lookup.kept, lookup.keys, is_dry_run=is_dry_run, timeout_s=COURTESY_WAIT_S)
        return await resolve(lookup.kept or lookup.name, lookup.keys, is_dry_run=is_dry_run)

    async def _is_outdated(self, lookup: _Lookup, resolved: ResolvedImage) -> bool:
        """Return whether a tag that keeps its earlier digest has moved upstream. False if that is unknown."""
        is_kept = bool(lookup.kept) and not _has_digest(lookup.name)
        if not is_kept or resolved.stale_reason or lookup.pull_policy is PullPolicy.NEVER:
            return False
        if is_loaded(self._state, resolved.manifest):
            return False  # a loaded tag is never looked up upstream
        image = ImageReference.parse(resolved.name)
        assert image is not None, "it was resolved"
        resolver = self._agent.get(ImageServices).resolver
        digest = await resolver.peek_digest(image, COURTESY_WAIT_S)
        if digest in ("", image.digest):  # the registry gave no digest in time, or the tag has not moved
            return False
        # The tag has moved. Ignore that if the new image is known to differ only for platforms that no node has.
        newest = find_image(self._state, replace(image, digest=digest))
        return newest is None or not has_same_content(newest, resolved.manifest, resolver.list_machines())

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
        if lookup.kept and _has_digest(lookup.name):
            return False  # nodes have this digest because they have pulled it under the full name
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
        warning: WarningText | None = None
        if resolved is not None:
            if resolved.stale_reason:
                warning = WarningKind.STALE_TAG.describe(
                    f"{name}: using the cluster's cached image, because {resolved.stale_reason}"
                )
            elif outcome.is_outdated:
                warning = WarningKind.NEWER_IMAGE.describe(
                    f"{name} has a newer image, which is not used. To get it, run 'swarmlet deploy --pull'."
                )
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
                warning = WarningKind.DEPLOYED_IMAGE_KEPT.describe(
                    f"{name}: keeping the deployed image, because {outcome.error}"
                )
            elif not _is_pushed_name(name) and not is_preloaded:
                warning = WarningKind.UNRESOLVED_IMAGE.describe(
                    f"{name} was not resolved, so each node will try to pull it: {outcome.error}"
                )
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
            has_fitting_digest = pinned.digest and declared.digest in ("", pinned.digest)
            if not has_fitting_digest or pinned.tag != declared.effective_tag:
                continue
            # Pinning expands a short name, such as `acme/web` to `docker.io/acme/web`.
            is_expanded = not declared.registry and pinned.repository.endswith(f"/{declared.path}")
            if pinned.repository == declared.repository or (is_expanded and not is_pushed(pinned.repository)):
                return template.model_copy(update={"image": deployed.image, "signed_by": deployed.signed_by})
        return template

    def _find_problems(self, service: ServiceSpec, outcome: _Outcome, *, is_pinned: bool) -> Iterator[tuple[str, str]]:
        """Yield the admission rule and the message of each reason to refuse a service's image."""
        name = service.template.image
        if outcome.is_missing and _is_pushed_name(name):
            advice = "build or push it, or see 'swarmlet image ls'"
            yield "unknown-image", f"{name} is not in the cluster's registry: {advice}"
        # A missing upstream image is accepted if the service has fallen back on the digest that is already deployed.
        elif outcome.is_missing and self.refuses_missing and not is_pinned:
            is_absent = isinstance(outcome.error, ImageNotFound)
            advice = ", and no node has it: correct the name, or push the image" if is_absent else ""
            yield "unknown-image", f"{name}: {outcome.error}{advice}"
        if outcome.image is not None and (problem := self._check_architectures(service, outcome.image.manifest)):
            yield "wrong-architecture", problem

    def _check_architectures(self, service: ServiceSpec, manifest: ImageManifest) -> str:
        """Return why an image fits no node, or not the nodes that run the service now. Return "" if it is usable."""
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
                self.warnings.append(WarningKind.SKIPPED_NODES.describe(f"{id_} skips some nodes: {problem}"))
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


def _qualify_as_deployed(name: str, deployed: ServiceSpec) -> str:
    """Return a short name with a digest in the repository that it means for a deployed service, or else ""."""
    image = ImageReference.parse(name)
    written = ImageReference.parse(deployed.image_as_written)
    pinned = ImageReference.parse(deployed.template.image)
    if not (image and written and pinned) or image.registry or not pinned.registry:
        return ""
    if written.repository != image.repository or is_pushed(pinned.repository):
        return ""
    return replace(pinned, tag=image.tag).pinned_to(image.digest)


def _has_digest(name: str) -> bool:
    return "@" in name


def _is_pushed_name(name: str) -> bool:
    image = ImageReference.parse(name)
    return image is not None and is_pushed(image.repository)
