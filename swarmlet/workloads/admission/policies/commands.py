"""Build the transactions that change security policies."""

from collections.abc import Iterable

from swarmlet.errors import quote_for_message
from swarmlet.model.frozen import FieldOf
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.policy import (
    CLUSTER_SCOPE,
    ENTRIES_MAX,
    POLICIES,
    ImageSigner,
    PolicyException,
    SecurityPolicy,
)
from swarmlet.model.scans import is_vulnerability_id
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, RevisionPrecondition, Transaction, put
from swarmlet.workloads.admission.policies.enforcement import BUILT_IN_RULES, effective_policy, stored_policy
from swarmlet.workloads.admission.policies.host_paths import normalize_host_path
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, not_found_error


def configure_policy(state: ClusterState, scope: str, **settings: object) -> Transaction:
    """Set a policy's level, registries, requirements, vulnerability policy or limits. None restores the default."""
    return _update_policy(state, scope, f"set {', '.join(settings)}", **settings)


def add_signer(state: ClusterState, scope: str, signer: ImageSigner) -> Transaction:
    """Add a trusted image signer to a policy, replacing one of the same name."""
    signers_by_name = {existing.name: existing for existing in stored_policy(state, scope).signers}
    signers_by_name[signer.name] = signer
    signers = tuple(signers_by_name.values())
    return _update_policy(state, scope, f"add the signer {signer.name}", signers=signers)


def remove_signer(state: ClusterState, scope: str, name: str) -> Transaction:
    """Remove a trusted image signer from a policy by name."""
    old_signers = stored_policy(state, scope).signers
    signers = tuple(signer for signer in old_signers if signer.name != name)
    if signers == old_signers:
        raise not_found_error("signer", POLICIES + scope, name, [signer.name for signer in old_signers])
    return _update_policy(state, scope, f"remove the signer {name}", signers=signers)


def grant_policy_exception(state: ClusterState, stack: str, requested: PolicyException) -> Transaction:
    """Grant a stack or service an exception from a rule, replacing any existing one."""
    if stack == CLUSTER_SCOPE:
        raise _invalid(stack, "an exception is for a stack or a service, name one")
    policy = effective_policy(state, stack)
    if requested.rule not in BUILT_IN_RULES and not is_vulnerability_id(requested.rule):
        raise not_found_error("rule", POLICIES + stack, requested.rule, BUILT_IN_RULES)
    other_exceptions = _without_exception(policy.exceptions, requested.service, requested.rule)
    action = f"allow {requested.rule}, owner {requested.owner}"
    return _update_policy(state, stack, action, exceptions=(*other_exceptions, requested))


def revoke_policy_exception(state: ClusterState, stack: str, service: str, rule: str) -> Transaction:
    """Remove a stack's or service's exception from a rule."""
    old_exceptions = stored_policy(state, stack).exceptions
    remaining_exceptions = _without_exception(old_exceptions, service, rule)
    if remaining_exceptions == old_exceptions:
        existing_names = [f"{exception.rule} for {exception.service or 'the stack'}" for exception in old_exceptions]
        raise not_found_error("exception", POLICIES + stack, f"{rule} for {service or 'the stack'}", existing_names)
    return _update_policy(state, stack, f"revoke the exception from {rule}", exceptions=remaining_exceptions)


def allow_host_path(state: ClusterState, stack: str, path: str) -> Transaction:
    """Allow a stack to mount a host path and everything below it."""
    prefix = normalize_host_path(path)
    if stack == CLUSTER_SCOPE:
        raise _invalid(stack, "a host path is allowed for a stack, name one")
    if not prefix:
        raise _invalid(
            stack, f"{quote_for_message(path)} cannot be allowed, write an absolute path below / without '..'"
        )
    paths = tuple(sorted({*stored_policy(state, stack).host_paths, prefix}))
    return _update_policy(state, stack, f"allow the host path {prefix}", host_paths=paths)


def revoke_host_path(state: ClusterState, stack: str, path: str) -> Transaction:
    """Remove a host path prefix from a stack's policy."""
    old_paths = stored_policy(state, stack).host_paths
    prefix = normalize_host_path(path)
    if prefix not in old_paths:
        raise not_found_error("path", POLICIES + stack, path, old_paths)
    paths = tuple(other for other in old_paths if other != prefix)
    return _update_policy(state, stack, f"revoke the host path {prefix}", host_paths=paths)


def _update_policy(state: ClusterState, scope: str, action: str, /, **changes: FieldOf[SecurityPolicy]) -> Transaction:
    """Build the transaction that changes fields of a policy. Raises `AdmissionError` if the result is invalid.

    Args:
        scope: A stack name, or `CLUSTER_SCOPE`.
        action: Describes the change in the event stream.
    """
    old_policy = stored_policy(state, scope)
    new_policy = old_policy.model_copy(update=changes)
    if old_policy.key in state.unreadable:
        raise _invalid(scope, "this version cannot read this policy: see 'swarmlet status'")
    entry_lists = (new_policy.signers, new_policy.exceptions, new_policy.host_paths, new_policy.registries or ())
    if any(len(entries) > ENTRIES_MAX for entries in entry_lists):
        raise _invalid(scope, f"a policy has at most {ENTRIES_MAX} entries of a kind, remove some")

    # A registry or signer prefix must be able to match an image, which is tested with an example name below it.
    image_prefixes = list(new_policy.registries or ())
    image_prefixes += [signer.images for signer in new_policy.signers if signer.images]
    for images in image_prefixes:
        example = ImageReference.parse(f"{images}/an/image")
        if example is None or not example.is_within(images):
            raise _invalid(scope, f"'{images}' would match no image, write a registry first, like docker.io/library")

    scope_name = "the cluster" if scope == CLUSTER_SCOPE else scope
    reason = f"policy of {scope_name}: {action}"
    # The whole policy is written, so a concurrent change to another of its fields would otherwise be lost.
    is_unchanged = RevisionPrecondition(new_policy.key, state.revision_of(new_policy.key))
    if new_policy == old_policy:
        return Transaction((is_unchanged,), (), reason=reason)

    # A policy that has only default values is not stored.
    is_default = new_policy == SecurityPolicy(scope=scope)
    operation = Delete(new_policy.key) if is_default else put(new_policy.key, new_policy)
    return Transaction((is_unchanged,), (operation,), reason=reason)


def _without_exception(exceptions: Iterable[PolicyException], service: str, rule: str) -> tuple[PolicyException, ...]:
    return tuple(exception for exception in exceptions if (exception.rule, exception.service) != (rule, service))


def _invalid(scope: str, message: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("invalid-policy", POLICIES + scope, message))
