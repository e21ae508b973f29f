"""Pull images into Podman. The caller deduplicates concurrent pulls.

- Podman never contacts a registry, since it would follow a hostile one to any address. It pulls from the agent's
  loopback endpoint, and the image is then renamed to its own repository.
- An image that is present needs no request to anything but Podman.
- An image gets its real names only once it is intact and on disk.
"""

import asyncio
from functools import partial
from pathlib import Path

from swarmlet.errors import SwarmletError
from swarmlet.model.image_cache import digest_tag_name, is_digest_tag, is_loopback_name
from swarmlet.model.image_reference import CHECK_IMAGE, ImageReference
from swarmlet.model.images import is_pushed
from swarmlet.model.service.container import PullPolicy
from swarmlet.node.registries.errors import ImageNotFound, UpstreamDenied
from swarmlet.node.registries.short_names import is_short_name, parse_remote_name
from swarmlet.node.runtime.image_source import ImageProvider, ServedImage
from swarmlet.node.runtime.interface import (
    ContainerRuntimeError,
    EngineDamaged,
    ImageNotInRegistry,
    ImageUnavailable,
    raise_if_resources_exhausted,
)
from swarmlet.node.runtime.podman import short_names
from swarmlet.node.runtime.podman.check_image import pack_busybox
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.image_journal import ImageJournal
from swarmlet.node.runtime.podman.image_repairs import ImageRepairer
from swarmlet.node.runtime.podman.pulled_images import PulledImages
from swarmlet.node.runtime.podman.responses import PullProgressLine, parse_response
from swarmlet.node.runtime.podman.signed_images import verify_once
from swarmlet.node.runtime.podman.streams import read_json_lines
from swarmlet.node.settings import NodeSettings

POLICY_HINT = "this node's policy.json must accept the docker scope '*.0.0.1', the agent's loopback address"
STALL_TIMEOUT_S = NodeSettings().image_silence_s
"""A pull fails after this long without progress."""


class ImagePuller:
    """Puller of images for one Podman service."""

    def __init__(
        self,
        engine: PodmanEngine,
        pulled: PulledImages,
        journal: ImageJournal,
        repairer: ImageRepairer,
        state_dir: Path,
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._repairer = repairer
        self._markers_dir = state_dir / "signed"
        self._naming_lock = asyncio.Lock()
        self.read_engine_environment = engine.read_environment
        self.pulled = pulled

    async def ensure_present(self, source: ImageProvider, image: str, policy: PullPolicy) -> tuple[str, str]:
        """Pull an image if the policy requires it. Return its full name and its digest ("" if not pulled).

        Raises `ImageUnavailable`, `EngineDamaged` and `RuntimeUnavailable`.
        """
        self.pulled.mark_used(image)
        try:
            await self._repairer.recover_from_reboot()
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            raise EngineDamaged(f"Podman can't read its storage. It reported: {refused}") from None
        try:
            local_name = await self._find_intact_image(image)
            # An image with a digest in its name cannot change, so even the policy "always" does not pull it again.
            if local_name and (policy is not PullPolicy.ALWAYS or "@" in image):
                return local_name, ""
            if policy is PullPolicy.NEVER:
                raise ImageUnavailable(image, "it is not on this node, and its pull policy is never")
            digest = await self._pull(source, image)
            if (local_name := await short_names.find_local_image(self._engine, image)) is None:
                raise ImageUnavailable(image, "it was removed from Podman right after its pull")
            return local_name, digest
        except EngineRefused as refused:
            raise ImageUnavailable(image, str(refused)) from None

    async def _find_intact_image(self, image: str) -> str | None:
        """Return the full name of the local image. Return None if there is none, or if a damaged one was removed."""
        local_name = await short_names.find_local_image(self._engine, image)
        if local_name is None:
            return None
        try:
            await self._repairer.check_image_briefly(local_name)
        except EngineDamaged:
            if await self._engine.has_image(local_name):
                raise
            return None
        return local_name

    async def verify_signature(self, source: ImageProvider, image: str, key_pem: str) -> None:
        """Verify that an image is signed by a key. Raises `ImageUnavailable`."""
        await verify_once(image, key_pem, source.verify_signature, self._markers_dir)

    async def _pull(self, source: ImageProvider, image: str) -> str:
        """Pull the first of a name's candidates that exists, and return its digest."""
        # The image for testing nodes is built locally from the host's busybox.
        if image == CHECK_IMAGE:
            await self._engine.import_image(image, await asyncio.to_thread(pack_busybox))
            image_id = (await self._engine.inspect_image(image)).id
            await self.pulled.add(image_id, image, [image])
            await self._journal.sync_image(image_id)
            return ""

        # A short name such as `postgres` has several candidate registries. Try them in order.
        references = filter(None, map(parse_remote_name, await short_names.candidate_names(image)))
        failure: ImageUnavailable | None = None
        for reference in references:
            if not reference.registry:
                continue
            # A short name must not resolve to the cluster's own registry.
            if is_pushed(reference.repository) and is_short_name(image):
                continue
            try:
                return await self._pull_from_agent(source, image, reference)
            except ImageNotFound as error:
                # `ImageNotInRegistry` lets the caller fall back from a digest to its tag. That is allowed only for
                # upstream registries, and not for the cluster's own.
                error_type = ImageUnavailable if is_pushed(reference.repository) else ImageNotInRegistry
                failure = failure or error_type(image, str(error))  # an earlier candidate's failure takes precedence
            except UpstreamDenied as error:
                failure = ImageUnavailable(image, str(error))  # a denial replaces any earlier failure
            except ContainerRuntimeError:  # already the right type, so the next clause must not wrap it
                raise
            # Do not try the next candidate after an outage, since that registry may have another image by this name.
            except (SwarmletError, OSError) as error:
                raise ImageUnavailable(image, str(error) or f"it made no progress for {STALL_TIMEOUT_S:g} s") from None
        raise failure or ImageUnavailable(image, "its name has no registry: load it into Podman, or push it")

    async def _pull_from_agent(self, source: ImageProvider, image: str, reference: ImageReference) -> str:
        """Serve an image on the agent's loopback endpoint, have Podman pull it from there, and return its digest."""
        if is_digest_tag(reference.tag):
            raise ImageUnavailable(image, "its tag is reserved for the images of digests: use the digest")

        loopback_name = ""
        try:
            async with asyncio.timeout(STALL_TIMEOUT_S) as deadline, source.serve(reference) as endpoint:
                loopback_name = endpoint.name
                endpoint.progress_listeners.append(partial(_extend_deadline, deadline))
                is_new = not await self._engine.has_image(endpoint.image_id)
                async with self._journal.track_pull(endpoint.image_id, endpoint.diff_ids, is_new=is_new):
                    image_id = await self._pull_from_endpoint(image, endpoint)
                    await self._repairer.check_image_briefly(image_id, is_new=is_new)
                    await self._journal.sync_image(image_id)
        except (SwarmletError, TimeoutError, asyncio.CancelledError):
            # Podman may have stored the image although the pull then failed, was rejected or was interrupted. Remove
            # the image. Podman skips the download of layers that it has, so a forged manifest could otherwise obtain
            # the layers of someone else's private image.
            if loopback_name:
                await self._remove_if_present(loopback_name)
            raise

        # Podman knows the image by its loopback name. Replace that name with the image's real names.
        names = {digest_tag_name(reference.repository, endpoint.digest)}
        if not reference.digest:
            names |= {f"{reference.repository}:{reference.effective_tag}"}
        async with self._naming_lock:  # Podman 4 loses one of two concurrent changes to an image's names
            existing_names = set((await self._engine.inspect_image(image_id)).repo_tags)
            names -= existing_names
            # Record the loopback names too, so that the cleanup of unused images removes any that a crash leaves.
            loopback_names = set(filter(is_loopback_name, existing_names))
            await self.pulled.add(image_id, image, names | loopback_names)
            for name in names:
                await self._engine.tag_image(image_id, name)
            await self._engine.untag_image(image_id, endpoint.name)
        return endpoint.digest

    async def _remove_if_present(self, name: str) -> None:
        async with self._naming_lock:
            if await self._engine.has_image(name):
                await self._engine.remove_image(name)

    async def _pull_from_endpoint(self, image: str, endpoint: ServedImage) -> str:
        """Return the pulled image's id. Podman responds 200 at once, and reports a failure in the body."""
        error = ""
        image_id = ""
        try:
            async with self._engine.streams.pull(endpoint.name, endpoint.password) as reader:
                async for line in read_json_lines(reader):
                    progress = parse_response(PullProgressLine, line)
                    error = progress.error or error
                    image_id = progress.id or image_id
        except EngineRefused as refused:
            error = str(refused)
        if image_id and not error:
            return image_id
        # If the agent's endpoint has failed, its error is the cause of Podman's, and is raised instead.
        if endpoint.failure:
            raise endpoint.failure
        if "Source image rejected" in error:
            raise ImageUnavailable(image, POLICY_HINT)
        error = " ".join(error.split()) or "it ended the pull without a result"
        await self._repairer.check_failed_pull(endpoint.image_id, endpoint.diff_ids, error)
        raise ImageUnavailable(image, f"Podman could not store it: {error}")


def _extend_deadline(deadline: asyncio.Timeout) -> None:
    """Restart a pull's stall timeout, because the pull has made progress."""
    if not deadline.expired():
        deadline.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_S)
