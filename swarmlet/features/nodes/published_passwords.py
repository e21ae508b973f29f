"""Name the stacks that still run with a password which their template publishes, as format version 2 installed them.

An installation now keeps every password in a stored variable. So a password that the installed Compose file spells out
is the catalogue's. Only its user can change it, because the application has stored it too.
"""

from collections.abc import Iterator

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model import template_passwords as passwords
from swarmlet.model.access import Permission, Principal
from swarmlet.model.deployments import Origin
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.stack_variables import ORIGIN_VARIABLE, STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.written_values import WrittenValues
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.sources import load_written_values
from swarmlet.workloads.encryption.templates import decrypt_spec


def list_published_passwords(state: ClusterState, vault: Vault, principal: Principal) -> Iterator[str]:
    """Yield a problem for each such stack. A viewer gets none, since it tells where to look the password up."""
    for _, stored in sorted(state.tables[STACK_VARIABLES].objects.items()):
        stack = stored.value.stack
        is_installed = ORIGIN_VARIABLE in stored.value.names and not state.is_copy(stack)
        if not is_installed or not principal.has_permission(Permission.INSPECT, stack):
            continue
        if places := _list_places(state, vault, stack):
            yield (
                f"{stack} has passwords that anyone can read in its template: {format_name_list(places)}. Change them "
                "in the application, and take the new ones from variables that you store with 'swarmlet env set'."
            )


def _list_places(state: ClusterState, vault: Vault, stack: StackName) -> list[str]:
    deployments = state.list_activated_deployments(stack)
    installations = [deployment for deployment in deployments if deployment.origin is Origin.TEMPLATE]
    # Once the installation has left the history, the oldest files are the closest to it.
    oldest = sorted(deployments, key=lambda deployment: deployment.position)[:1]
    written = load_written_values(state, vault, installations or oldest)
    places = set[str]()
    for service in list_services(state, stack):
        spec = decrypt_spec(state, vault, service.id, service.spec)
        places.update(f"{name} in {spec.name}" for name in _find_written_passwords(spec.template, written))
    return sorted(places)


def _find_written_passwords(template: TaskTemplate, written: WrittenValues) -> Iterator[str]:
    """Yield the names of the variables and options whose passwords the files spell out."""
    command = " ".join(template.command or ())
    places = [(command, place) for place in passwords.find_in_text(command, is_command=True)]
    for name, value in template.environment.items():
        places += [(value, place) for place in passwords.find_in_variable(name, value)]

    program = passwords.name_program(template.image)
    for text, place in places:
        password = text[place.start : place.end]
        # The password in a URL is that of another service, which states it too.
        is_own = place.form is not passwords.Form.URL and passwords.is_own(place.name, program)
        if is_own and passwords.is_literal(password) and written.has_text(password):
            yield place.name
