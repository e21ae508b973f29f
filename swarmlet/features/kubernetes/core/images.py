"""Name images for the target registry, and spell out the image settings that Kubernetes would ignore."""

from posixpath import normpath

from swarmlet.features.kubernetes.core.document import BREAKS, LOSES_PROTECTION
from swarmlet.features.kubernetes.core.facts import UNINSPECTED, ClusterFacts
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.model.host_names import short_hash
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed
from swarmlet.model.spec import Mount, MountKind, ServiceSpec


def apply_image_settings(stack: str, spec: ServiceSpec, facts: ClusterFacts) -> ServiceSpec:
    """Return the spec with its image's HEALTHCHECK, and with a mount for each VOLUME whose data swarmlet keeps."""
    template = spec.template
    image = facts.images.get(spec.template.image, UNINSPECTED)

    # Kubernetes ignores an image's HEALTHCHECK, so it must become the service's own check.
    check = template.health_check or template.image_health_check.apply_overrides(image.health_check)

    # Kubernetes does not persist an image's VOLUMEs. Unless such a path is mounted already, add an anonymous volume for
    # it, and likewise for each existing anonymous volume of the service.
    targets = set[str]()
    if spec.pin_to_data and not spec.job:
        targets.update(map(normpath, image.volumes))
        for volume in facts.volumes.values():
            if volume.service == f"{stack}.{spec.name}":
                targets.add(normpath(volume.target))
    targets -= {normpath(mount.target) for mount in template.mounts}
    targets -= {normpath(file.target) for file in template.files}
    anonymous_mounts = [Mount(kind=MountKind.VOLUME, target=target) for target in sorted(targets)]

    template = template.model_copy(update={"health_check": check, "mounts": (*template.mounts, *anonymous_mounts)})
    return spec.model_copy(update={"template": template})


def name_target_image(member: PodMember) -> str:
    """Return the reference by which Kubernetes pulls a service's image."""
    source = member.spec.template.image
    registry = member.options.registry.rstrip("/")
    if not registry or (image := ImageReference.parse(source)) is None:
        return source
    # Nodes cache images by tag, so the tag ends in a digest prefix or hash that differs for different content. The
    # original tag is shortened to stay within the limit of 128 characters.
    version = image.digest.removeprefix("sha256:")[:12] or short_hash(source)
    return f"{registry}/{image.path}:{image.tag[:100] or 'latest'}-{version}"


def note_image(member: PodMember) -> None:
    """Add notes if a service's image is unknown, out of Kubernetes' reach, or no longer verified."""
    notes = member.notes
    target = name_target_image(member)
    problem = member.image.problem
    message = f"not inspected, so its HEALTHCHECK, VOLUMEs and file owners may be missing: {problem}"
    notes.add_if(problem, "image", message, BREAKS)
    is_local = is_pushed(target) or target.startswith("localhost/")
    notes.add_if(is_local, "image", "exists only in swarmlet: pass --registry, and copy it there", BREAKS)
    notes.add_if(member.spec.template.signed_by, "image", "Kubernetes itself verifies no signature", LOSES_PROTECTION)
