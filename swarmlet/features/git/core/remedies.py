"""What to do about an input that a checkout lacks.

The parser's own advice, to create the file, suits a laptop. Here it would mean committing a secret.
"""

import posixpath
import shlex

from swarmlet.compose.parse_context import InputKind, MissingInput


def describe_missing_input(missing: MissingInput, stack: str) -> str:
    """Return the problem and its remedy. The text names only a path or a variable."""
    name = missing.name
    store = f"swarmlet env set --stack {stack}"
    match missing.kind:
        case InputKind.VARIABLE:
            return f"the variable {name} has no value: run '{store} {name}=VALUE'"
        case InputKind.ENV_FILE if posixpath.normpath(name) == ".env":
            return f"the commit has no .env: run '{store} --file .env', and the stored variables stand in for it"
        case InputKind.ENV_FILE:
            # Stored variables stand in only for .env. Otherwise a service would get those meant for all other services.
            stored = f"run '{store} --file {shlex.quote(name)}' and list its variables under 'environment' instead"
            return f"the commit has no {name}: {stored}, or encrypt the file with SOPS"
        case InputKind.CONTENT_FILE:
            stored = f"write 'environment: NAME' in place of 'file' and run '{store} NAME=VALUE'"
            return f"the commit has no {name}: {stored}, use an external secret, or encrypt the file with SOPS"
        case InputKind.MOUNTED_PATH:
            return f"the commit has no {name}: if it holds secrets, mount an external secret or encrypt it with SOPS"
