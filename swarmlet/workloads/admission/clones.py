"""Admission rules that keep other stacks from taking the names, hosts or data of clones (copies of a stack).

- A preview is the clone that runs a pull request, such as `shop-pr-12`. While a stack has previews enabled, all stack
  names and host names of that form are reserved, whether or not the pull request exists, because reviewers trust the
  URL that the Git server shows. A host name is reserved under any domain, since the domain can change.
- A clone's sanitizer is a command that removes personal data from it. No other stack may use a volume or network of the
  clone until the sanitizer has succeeded.
"""

import re
from collections.abc import Iterator

from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.host_names import format_stack_label
from swarmlet.model.ids import StackName, stack_of
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.spec import MountKind
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.change import AdmissionReview
from swarmlet.workloads.admission.ingress import new_ingress_locations
from swarmlet.workloads.admission.ports import INGRESS
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.volumes import find_volumes_named

PREVIEW_NAME_RULE = "preview-name"


def check_preview_names(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a new stack or route whose name is reserved for the previews of another stack."""
    state = review.state
    deployed_stack = review.change.deployed_stack
    previewed_stacks = _list_stacks_with_previews(state)
    if not previewed_stacks:
        return
    locations = new_ingress_locations(review)
    for previewed_stack in previewed_stacks:
        # The change that creates a preview may use the names that are reserved for it.
        if previewed_stack == review.context.preview_of:
            continue
        if deployed_stack and deployed_stack not in state.stacks and _is_preview_name(deployed_stack, previewed_stack):
            message = f"the name {deployed_stack} is reserved for a preview of {previewed_stack}: choose another name"
            yield AdmissionRefusal(PREVIEW_NAME_RULE, STACKS + deployed_stack, message, RefusalKind.CONFLICT)
        for service, location in locations:
            is_reserved_host = _is_preview_host(location.host, previewed_stack)
            if is_reserved_host and not _is_preview(state, stack_of(service), previewed_stack):
                message = (
                    f"'{service}' cannot serve {location.host}, which is reserved for a preview: write another host"
                )
                yield AdmissionRefusal(
                    PREVIEW_NAME_RULE, SERVICES + service, message, RefusalKind.CONFLICT, key=INGRESS
                )


def check_git_stack_names(state: ClusterState, stack: StackName, *, has_previews: bool) -> None:
    """Raise `AdmissionError` if a name conflict keeps a stack from being deployed from a Git repository.

    The stack must not be named like another stack's preview, and the hosts of its own previews must be free.
    """
    for other_stack in _list_stacks_with_previews(state):
        if other_stack == stack:
            continue
        if _is_preview_name(stack, other_stack):
            raise _refuse_follow(stack, f"its name is reserved for a preview of {other_stack}: choose another name")
        # Host names have no underscores, so the previews of `my_shop` and `my-shop` would get the same hosts.
        # Test whether a sample preview of either stack, that of pull request 1, looks like a preview of the other.
        shares_hosts = _is_preview_host(f"{stack}-pr-1", other_stack) or _is_preview_host(f"{other_stack}-pr-1", stack)
        if has_previews and shares_hosts:
            raise _refuse_follow(
                stack, f"its previews would have the hosts of those of {other_stack}: choose another name"
            )

    if not has_previews:
        return
    # No existing service, other than those of the stack's own previews, may serve a host that a preview would get.
    for stored in state.services.values():
        service = stored.value
        if _is_preview(state, service.stack, stack):
            continue
        for route, _ in service.spec.served_routes:
            if _is_preview_host(route.host, stack):
                raise _refuse_follow(stack, f"another stack serves {route.host}, a preview's host: remove that route")


def check_unsanitized_clones(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a service that would reach the data of a clone before its sanitizer has removed the personal data."""
    state = review.state
    unsanitized_clones = {name for name, stored in state.clones.items() if stored.value.is_unsanitized}
    if not unsanitized_clones:
        return

    # A clone owns its networks, except the `unlisted_networks`, which it shares with other stacks.
    owners_by_network: dict[str, str] = {}
    for stored in state.services.values():
        if stored.value.stack in unsanitized_clones:
            own_networks = stored.value.networks.keys() - stored.value.spec.unlisted_networks
            owners_by_network |= dict.fromkeys(own_networks, stored.value.stack)

    # Find the stacks whose networks and volumes each changed service uses. A clone may use its own.
    for id_, spec in review.change.services.items():
        reached_stacks = {owners_by_network[network] for network in spec.networks if network in owners_by_network}
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source:
                reached_stacks.update(volume.stack for volume in find_volumes_named(state, mount.source))
        for clone in sorted((reached_stacks & unsanitized_clones) - {stack_of(id_)}):
            message = f"'{id_}' uses a volume or network of the clone {clone}: wait until its sanitizer has succeeded"
            yield AdmissionRefusal("unsanitized-clone", SERVICES + id_, message, RefusalKind.CONFLICT)


def _list_stacks_with_previews(state: ClusterState) -> list[str]:
    """Return the stacks that are deployed from Git and get a preview for each pull request."""
    git_sources = state.tables[GIT_SOURCES].objects
    return [stack for stack, stored in git_sources.items() if stored.value.options.previews is not None]


def _is_preview(state: ClusterState, stack: str, previewed_stack: str) -> bool:
    """Return whether `stack` is an existing pull request preview of `previewed_stack`."""
    return stack in state.clones and state.clones[stack].value.preview_of == previewed_stack


def _is_preview_name(stack: str, previewed_stack: str) -> bool:
    """Return whether a stack name has the form of a preview's, like `shop-pr-12`."""
    number = stack.removeprefix(f"{previewed_stack}-pr-")
    has_prefix = number != stack
    return has_prefix and number.isdecimal()


def _is_preview_host(host: str, previewed_stack: str) -> bool:
    """Return whether a host name begins like `shop-pr-12` or `shop-pr-12-api-shop-example`."""
    label = format_stack_label(host.partition(".")[0])
    suffix = label.removeprefix(f"{format_stack_label(previewed_stack)}-pr-")
    has_prefix = suffix != label
    return has_prefix and re.fullmatch(r"[0-9]+(-.*)?", suffix) is not None


def _refuse_follow(stack: StackName, why: str) -> AdmissionError:
    """Build the error for a stack that cannot be deployed from a Git repository."""
    message = f"{stack} cannot follow a repository like that, because {why}"
    return AdmissionError(AdmissionRefusal(PREVIEW_NAME_RULE, GIT_SOURCES + stack, message, RefusalKind.CONFLICT))
