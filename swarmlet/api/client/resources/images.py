"""Client methods for images. `swarmlet.api.client.registry` transfers their content."""

from collections.abc import Sequence

from swarmlet.api.client.calls import ApiCall, ModeT, ResourceApi, api_path, call, list_call
from swarmlet.api.schema import images as schema


class ImagesApi(ResourceApi[ModeT]):
    """Client methods for the images in the cluster's registry."""

    @call
    def list(self, stack: str | None = None) -> ApiCall[Sequence[schema.ImageView]]:
        """List the images, or those that were pushed to one stack."""
        return list_call(api_path("images"), schema.ImageView, stack=stack)
