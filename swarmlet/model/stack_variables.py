"""Variables that are stored for the deploys of a stack. They may exist before the stack, and are deleted with it."""

from pydantic import Field

from swarmlet.model.frozen import StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.texts import PublicName

STACK_VARIABLES = "stack-variables/"
ORIGIN_VARIABLE = "TEMPLATE_ORIGIN"
"""The stored variable that names a stack's template. Unlike the history, it lasts as long as the stack's volumes."""
GENERATED_BYTES = 32
"""The randomness of a value from `--generate`, which is stored in hexadecimal."""


class StackVariables(StoredModel, key=STACK_VARIABLES + "{stack}"):
    """A stack's own variables. `workloads.encryption.variables` reads and writes them."""

    stack: StackName
    names: tuple[PublicName, ...] = ()
    values: Ciphertext | None = None
    """A JSON object. It lacks the names whose values were lost in a restore without secrets."""
    supplied: tuple[PublicName, ...] = ()
    """The names whose values are known to have come from outside the cluster. The others may have been generated."""
    changed_at: float
    """The Unix time at which a variable was last added, changed or removed. Key rotation does not affect it."""
    unset_names: tuple[PublicName, ...] = ()
    """The variables whose values were deleted after a deploy, oldest first. A deployment's source does not show that it
    has used a stored value, so these names keep the next deploy from falling back to a default. So do those of a
    source that was too large to store, or was removed with its stack."""
    waivers: dict[PublicName, int] = Field(default_factory=dict)
    """The variables that a deploy may go without, each with the number of the deployment that it must follow."""
