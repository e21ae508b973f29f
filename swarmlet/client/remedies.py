"""Words the remedy of an error as an option of the CLI."""

import shlex

from swarmlet.errors import Remedy

OPTIONS = {
    "access.password": "--password-file",
    "address.password": "--password-file",
    "address.plaintext": "--plaintext",
    "address.user": "--user",
    "domain": "--domain",
    "force": "--force",
    "forge_url": "--forge-url",
    "has_routes": "--no-routes",
    "name": "--as",
    "options.branch": "--branch",
    "options.ca": "--ca-file",
    "options.previews.data_from": "--preview-data",
    "options.previews.enables": "--previews",
    "options.previews.shares_secrets": "--preview-secrets",
    "options.rehearses": "--rehearse",
    "options.submodules": "--submodule",
    "options.url": "",
    "password": "--password-file",
    "replace": "--replace",
    "stack": "--stack",
    "token": "--token-stdin",
}
"""The option that sets each field that a remedy can name. It is empty for a positional argument."""


def format_with_option(cause: str, remedy: Remedy) -> str:
    """Return the message of an error, with the option that its remedy stands for."""
    return remedy.append_to(cause, aside=format_option_step(remedy))


def format_option_step(remedy: Remedy) -> str:
    """Return an instruction such as `pass --force`. It is empty if the remedy has a command, or no option."""
    option = OPTIONS.get(remedy.field)
    if not option or remedy.command:
        return ""
    if isinstance(remedy.value, str):
        return f"pass {option} {shlex.quote(remedy.value)}"
    # An option such as `--no-routes` sets its field to false.
    is_omitted = remedy.value is option.startswith("--no-")
    return f"omit {option}" if is_omitted else f"pass {option}"
