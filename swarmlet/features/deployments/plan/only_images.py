"""Verifies that an update deploys no change of the stored files and variables but its own."""

from swarmlet.errors import SwarmletError
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import index_specs_by_name
from swarmlet.workloads.controllers.stacks.diff import diff_service_specs


class UpdateRefused(AdmissionError):
    """An update cannot begin, for a reason that says nothing about its images."""


def refuse_update(stack: StackName, why: str) -> SwarmletError:
    """Return the error for an update that cannot begin."""
    message = f"{stack} cannot be updated, because {why}"
    return UpdateRefused(AdmissionRefusal("update", STACKS + stack, message, RefusalKind.CONFLICT))


def require_no_later_change(before: ClusterState, after: ClusterState, deployment: Deployment) -> None:
    """Raise `UpdateRefused` if an update would deploy a stored variable that was set while it was rehearsed or held."""
    # Otherwise any further difference comes from a version's variable, which the files may use elsewhere too.
    variables = before.tables[STACK_VARIABLES].objects.get(deployment.stack)
    if variables is not None and variables.value.changed_at > deployment.created_at:
        require_only_images(before, after, deployment)


def require_only_images(before: ClusterState, after: ClusterState, deployment: Deployment) -> None:
    """Raise `UpdateRefused` if a plan changes more than the images of its deployment's updates."""
    old_specs = index_specs_by_name(list_services(before, deployment.stack))
    new_specs = index_specs_by_name(list_services(after, deployment.stack))
    intended_images = {update.service: update.new for update in deployment.updates}
    differences = []
    for name in sorted({*old_specs, *new_specs}):
        old = old_specs.get(name)
        new = new_specs.get(name)
        if old is None or new is None:
            differences.append(f"{name} ({'remove' if old else 'add'})")
            continue
        if _has_image(new, intended_images.get(name, "")):
            new = _copy_image(old, new)
        if fields := diff_service_specs(old, new):
            differences.append(f"{name} ({format_name_list([field.key for field in fields])})")
    if differences:
        cause = f"its stored files and variables would also change {format_name_list(differences)}"
        raise refuse_update(deployment.stack, f"{cause}: deploy it first")


def _has_image(spec: ServiceSpec, name: str) -> bool:
    """Return whether a service has an image's tag and digest. Its repository may still be spelled as in the file."""
    image = ImageReference.parse(spec.template.image)
    other = ImageReference.parse(name)
    return image is not None and other is not None and (image.tag, image.digest) == (other.tag, other.digest)


def _copy_image(source: ServiceSpec, target: ServiceSpec) -> ServiceSpec:
    """Return `target` with the image of `source`, and with all that pinning derives from an image."""
    image_fields = {"image": source.template.image, "signed_by": source.template.signed_by}
    fields = {
        "template": target.template.model_copy(update=image_fields),
        "written_image": source.written_image,
        "placement": target.placement.model_copy(update={"architectures": source.placement.architectures}),
    }
    return target.model_copy(update=fields)
