"""Keep the rollback of a clone from lifting the access restrictions that its parent stack has added since.

The leader rolls back without decrypting, so these functions compare ciphertexts. After a key rotation, one password
hash can have two different ciphertexts. They then count as different passwords, which locks that user out.
"""

from collections.abc import Mapping

from swarmlet.model.ids import StackName, service_id
from swarmlet.model.objects import SERVICES
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.stack_isolation.derivation import collect_specs
from swarmlet.workloads.stack_isolation.restrictions import impose_restrictions


def restrict_earlier_stack(
    state: ClusterState, stack: StackName, specs: Mapping[str, ServiceSpec]
) -> dict[str, ServiceSpec]:
    """Return a stack's earlier specs, with the present restrictions if it is a clone. Raises `AdmissionError`."""
    stored = state.clones.get(stack)
    if stored is None:
        return dict(specs)
    return impose_restrictions(stack, specs, stored.value.restrictions)


def restrict_earlier_service(state: ClusterState, stack: StackName, spec: ServiceSpec) -> ServiceSpec:
    """Return one service's earlier spec, with the present restrictions if its stack is a clone.

    Raises:
        AdmissionError: If the restrictions would change another service, or this service's template. The template
            identifies the revision, so the result would not be the requested revision.
    """
    if not state.is_copy(stack):
        return spec
    specs = collect_specs(state, stack) | {spec.name: spec}
    restricted = restrict_earlier_stack(state, stack, specs)
    changes_others = any(restricted[name] != specs[name] for name in specs if name != spec.name)
    if changes_others or restricted[spec.name].template != spec.template:
        id_ = service_id(stack, spec.name)
        message = f"that revision of '{id_}' is more open than its parent: use 'swarmlet rollback {stack}'"
        raise AdmissionError(AdmissionRefusal("stack-copy", SERVICES + id_, message, RefusalKind.CONFLICT))
    return restricted[spec.name]
