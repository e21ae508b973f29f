"""Admission rule: a service may mount its own stack's secrets and configs, and external ones shared with it.

Rollbacks are checked too, since they may refer to a secret that was removed or unshared since.
"""

from collections.abc import Iterator

from swarmlet.model.ids import stack_of
from swarmlet.model.objects import SERVICES
from swarmlet.model.secrets import SECRET_VALUES, SECRETS
from swarmlet.workloads.admission.change import AdmissionReview
from swarmlet.workloads.admission.refusals import AdmissionRefusal


def check_secret_access(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject new mounts of external secrets that are missing, are not shared with the stack, or have lost their value.

    A missing secret and an unshared one get the same message, so that it does not reveal which secrets exist.
    """
    state = review.state
    for id_, spec in review.change.services.items():
        stack = stack_of(id_)
        stored = state.services.get(id_)
        mounted_files = stored.value.spec.template.files if stored else ()
        for file in spec.template.files:
            if not file.is_external or file in mounted_files:
                continue
            kind = file.kind
            secret = state.tables[SECRETS].objects.get(file.secret_id)
            if secret is None or not secret.value.is_mountable_by(stack):
                message = (
                    f"{id_}: there is no {kind} '{file.source}' for the stack {stack}: create it with "
                    f"`{kind.format_command('create')} {file.source} --stack {stack}`, "
                    f"or share one with `{kind.format_command('allow')}`"
                )
                yield AdmissionRefusal("secret-not-granted", SERVICES + id_, message, key=f"{kind}s")
            # `file.value` is the id of a value. That of a rotation (`rotates_to`) is not stored yet, because it is
            # written in the same transaction.
            elif file.value not in state.tables[SECRET_VALUES].objects and file.value != review.change.rotates_to:
                message = f"{id_}: that value of the {kind} '{file.source}' was removed: deploy the stack instead"
                yield AdmissionRefusal("secret-removed", SERVICES + id_, message, key=f"{kind}s")
