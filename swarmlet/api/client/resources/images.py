"""Client methods for images. `swarmlet.api.client.registry` transfers their content."""

from collections.abc import Sequence

from swarmlet.api.client.calls import ApiCall, ModeT, ResourceApi, api_path, call, get, list_call, write_call
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import images as schema
from swarmlet.api.schema.registry_logins import RegistryLoginReply, RegistryLoginRequest, RegistryLoginView

SHOWN_BY = "swarmlet image ls"
TRANSFER_TIMEOUT_S = 60.0


class ImagesApi(ResourceApi[ModeT]):
    """Client methods for the images in the cluster's registry. A name may be short if that is unambiguous."""

    @call
    def list(self, stack: str | None = None) -> ApiCall[Sequence[schema.ImageView]]:
        """List the images, or those that were pushed to one stack."""
        return list_call(api_path("images"), schema.ImageView, stack=stack)

    @call
    def get(self, name: str) -> ApiCall[schema.ImageDetails]:
        """Return an image with its manifests, layers and attached artifacts."""
        return get(api_path("images", "details"), schema.ImageDetails, name=name)

    @call
    def tag(self, source: str, target: str) -> ApiCall[WriteReply]:
        """Give an image another name, `STACK/NAME:TAG`."""
        wanted = schema.ImageTagRequest(source=source, target=target)
        return write_call("POST", api_path("images", "tags"), WriteReply, wanted)

    @call
    def remove(self, name: str) -> ApiCall[WriteReply]:
        """Remove a tag or, given a digest, an unused image with all its tags."""
        return write_call("DELETE", api_path("images", "tags"), WriteReply, shown_by=SHOWN_BY, name=name)

    @call
    def prune(self, wanted: schema.ImagePruneRequest) -> ApiCall[schema.ImagePruneReply]:
        """Delete untagged and cached images that nothing uses."""
        return write_call("POST", api_path("images", "prune"), schema.ImagePruneReply, wanted)

    @call
    def pull(self, wanted: schema.ImagePullRequest) -> ApiCall[schema.ImagePullReply]:
        """Start to fetch an image into the cluster, and wait some seconds for that."""
        pull = write_call("POST", api_path("images", "pull"), schema.ImagePullReply, wanted)
        return pull.with_timeout(TRANSFER_TIMEOUT_S)

    @call
    def record_loaded(self, wanted: schema.ImageLoadRequest) -> ApiCall[WriteReply]:
        """Record uploaded manifests under an upstream name. This is the last step of `registry.load_archive`."""
        return write_call("POST", api_path("images", "load"), WriteReply, wanted).with_timeout(TRANSFER_TIMEOUT_S)

    @call
    def login(self, registry: str, wanted: RegistryLoginRequest) -> ApiCall[RegistryLoginReply]:
        """Store the cluster's credentials for an upstream registry."""
        path = api_path("registry-logins", registry)
        return write_call("PUT", path, RegistryLoginReply, wanted, shown_by="swarmlet image logins")

    @call
    def logout(self, registry: str) -> ApiCall[WriteReply]:
        """Delete the cluster's credentials for an upstream registry."""
        return write_call("DELETE", api_path("registry-logins", registry), WriteReply, shown_by="swarmlet image logins")

    @call
    def list_logins(self) -> ApiCall[Sequence[RegistryLoginView]]:
        """List the upstream registries that the cluster is logged in to."""
        return list_call(api_path("registry-logins"), RegistryLoginView)
