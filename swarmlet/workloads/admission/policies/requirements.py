"""Optional policy rules: allowed registries, image signatures and required service settings.

Signatures are not verified here. A deploy verifies them before admission, and records the signer's public key in the
template (`features.images.pinning`). So a rollback needs no registry, and is rejected once that signer has
been removed from the policy.
"""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.errors import quote_for_message
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import UNBUILT_DIGEST, is_pushed
from swarmlet.model.policy import ImageSigner, PolicyRequirement
from swarmlet.model.quantities import format_name_list
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import RestartCondition, ServiceSpec
from swarmlet.workloads.admission.policies.standards import PolicyCheck, RuleViolation

REGISTRIES = "registries"
SIGNATURE = "signature"
VULNERABILITIES = "vulnerabilities"


def check_allowed_registries(spec: ServiceSpec, allowed: Sequence[str]) -> Iterator[RuleViolation]:
    """Yield a violation if the image is outside the allowed registries. An empty list allows all."""
    image = ImageReference.parse(spec.template.image)
    if allowed and (image is None or not any(map(image.is_within, allowed))):
        remedy = f"write the full name of an image below {format_name_list(allowed)}"
        yield RuleViolation("image", f"{quote_for_message(spec.template.image)} names no allowed registry; {remedy}")


def signers_for_image(image: ImageReference, signers: Sequence[ImageSigner]) -> list[ImageSigner]:
    """Return the signers that apply to an image. A signature from any one of them suffices."""
    return [signer for signer in signers if signer.images is None or image.is_within(signer.images)]


def check_image_signature(
    spec: ServiceSpec, signers: Sequence[ImageSigner], unverified: Mapping[str, str]
) -> Iterator[RuleViolation]:
    """Yield a violation if the image lacks a required signature. `unverified` maps images to verification errors."""
    if not signers:
        return
    template = spec.template
    image = ImageReference.parse(template.image)
    if image is None or not image.registry:
        # Without a registry in the name, it is unknown which signers apply: a host could resolve a short name or an
        # image id to an image that needs a signature.
        yield RuleViolation("image", f"{quote_for_message(template.image)} names no registry; write REGISTRY/NAME:TAG")
        return
    trusted_signers = signers_for_image(image, signers)
    if not trusted_signers:
        return

    # The deploy has verified the signature, pinned the digest, and recorded the signer's key in `signed_by`.
    is_verified = image.digest and any(signer.public_key == template.signed_by for signer in trusted_signers)
    if not is_verified:
        why = unverified.get(template.image, "none was verified when it was deployed")
        names = format_name_list([signer.name for signer in trusted_signers])
        remedy = "sign it with 'cosign sign --key' and deploy again"
        image_name = template.image.removesuffix(f"@{UNBUILT_DIGEST}")
        yield RuleViolation("image", f"{image_name} needs a signature of {names}, but {why}; {remedy}")
    elif template.pull_policy is PullPolicy.NEVER:
        yield RuleViolation("pull_policy", "hosts verify a signature when they pull; remove 'pull_policy'")


def _check_digest(spec: ServiceSpec) -> Iterator[RuleViolation]:
    image = ImageReference.parse(spec.image_as_written)
    if image is None or not image.digest:
        yield RuleViolation("image", f"{quote_for_message(spec.image_as_written)} has no digest; write NAME@sha256:…")


def _check_no_latest(spec: ServiceSpec) -> Iterator[RuleViolation]:
    image = ImageReference.parse(spec.image_as_written)
    # An image that the deploy has built and pinned is exempt, since the user cannot choose its tag.
    is_built = image is not None and is_pushed(image.repository) and image.digest
    if image is None or (image.effective_tag == "latest" and not is_built):
        yield RuleViolation(
            "image", f"{quote_for_message(spec.image_as_written)} names no version; write a tag other than 'latest'"
        )


def _check_limits(spec: ServiceSpec) -> Iterator[RuleViolation]:
    limits = spec.template.limits
    if not limits.cpus or not limits.memory_bytes:
        remedy = "write 'deploy: {resources: {limits: {cpus: 1, memory: 512M}}}'"
        yield RuleViolation("deploy", f"it has no {('memory' if limits.cpus else 'CPUs')} limit; {remedy}")


def _check_health_check(spec: ServiceSpec) -> Iterator[RuleViolation]:
    runs_to_completion = spec.job is not None or spec.template.restart.condition is RestartCondition.NEVER
    if spec.template.health_check is None and not runs_to_completion:
        yield RuleViolation("healthcheck", "it declares no health check; write 'healthcheck: {test: […]}'")


def _check_read_only_root(spec: ServiceSpec) -> Iterator[RuleViolation]:
    if not spec.template.read_only:
        yield RuleViolation("read_only", "it can write to its root file system; write 'read_only: true'")


REQUIREMENTS: Mapping[PolicyRequirement, PolicyCheck] = {
    PolicyRequirement.DIGEST: _check_digest,
    PolicyRequirement.NO_LATEST: _check_no_latest,
    PolicyRequirement.LIMITS: _check_limits,
    PolicyRequirement.HEALTH_CHECK: _check_health_check,
    PolicyRequirement.READ_ONLY_ROOT: _check_read_only_root,
}
