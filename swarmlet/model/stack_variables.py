"""Variables that are stored for the deploys of a stack. They may exist before the stack, and are deleted with it."""

import hashlib

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.texts import PublicName

STACK_VARIABLES = "stack-variables/"
ORIGIN_VARIABLE = "TEMPLATE_ORIGIN"
"""The stored variable that names a stack's template. Unlike the history, it lasts as long as the stack's volumes."""
DOMAIN_VARIABLE = "TEMPLATE_DOMAIN"
BOOKKEEPING_VARIABLES = frozenset({ORIGIN_VARIABLE, DOMAIN_VARIABLE})
"""The variables that the cluster stores for itself, and that no `.env` would have."""
DEPLOYED_VARIABLES_LEVEL = 7
"""The feature level from which a source has `DeployedVariables`."""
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
    """The variables that a deploy may go without, each with the number of the deployment that it must follow. A
    promotion disregards the number."""


class DeployedVariables(FrozenModel):
    """The stored variables as a deployment has used them. It is a part of the deployment's encrypted source."""

    digests: dict[str, str] = Field(default_factory=dict, repr=False)
    """By name. A source must not have the values, which may be those of secrets."""
    lacks_env_file: bool = False
    """Whether a service reads `.env`, and the request had no such file."""
    env_file_names: tuple[str, ...] = ()
    """The variables that have stood in for that file."""


def digest_variable(name: str, value: str) -> str:
    """Return a digest that shows whether a variable's value has changed."""
    return hashlib.sha256(f"{name}\0{value}".encode(errors="surrogatepass")).hexdigest()[:16]
