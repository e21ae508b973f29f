"""API client errors. Each is a `SwarmletError` whose message gives the cause and the next step."""

from http import HTTPStatus

from swarmlet.api.schema import Problem
from swarmlet.client.remedies import format_with_option
from swarmlet.errors import SwarmletError

ADDRESS_VARIABLE = "SWARMLET_ADDR"
TRANSIENT_STATUSES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
"""Statuses that mean the leader or a task's node is temporarily unavailable."""


class NoAgentError(SwarmletError):
    """No node responded at any of the client's addresses."""

    def __init__(
        self, failures: list[str], *, was_distrusted: bool = False, was_slow: bool = False, advice: str = ""
    ) -> None:
        """Build the message.

        Args:
            failures: The error at each address.
            was_distrusted: TLS verification failed.
            was_slow: A node accepted the connection, but the request, which is idempotent, timed out.
            advice: A replacement for the default hint.
        """
        summary = "no agent responded in time" if was_slow else "cannot connect to any agent"
        next_step = (
            f"check that the agent is running, and that {ADDRESS_VARIABLE} or the context matches its api.listen; "
            "other machines need the cluster setting api.public"
        )
        if was_distrusted:
            next_step = "was the credential issued by this cluster, after its last restore?"
        if was_slow:
            next_step = "an overloaded agent may still complete the request, which is safe to repeat; check its log"
        super().__init__(f"{summary} ({'; '.join(failures)}): {advice or next_step}")


class ApiError(SwarmletError):
    """An error response from the API, with its problem document. Its message words a remedy as an option."""

    def __init__(self, problem: Problem) -> None:
        message = problem.detail
        if problem.remedy and problem.cause:
            cause = f"{problem.field}: {problem.cause}" if problem.field else problem.cause
            message = format_with_option(cause, problem.remedy.to_remedy())
        super().__init__(message)
        self.problem = problem


class OutcomeUnknown(SwarmletError):
    """A request that is unsafe to retry may or may not have been applied.

    `shown_by` is the CLI command with which the user can find out.
    """

    def __init__(self, address: str, why: str, shown_by: str) -> None:
        super().__init__(
            f"{address}: {why}; the request may or may not have been applied: check '{shown_by}' before retrying"
        )
        self.shown_by = shown_by


class ConnectionLostError(SwarmletError):
    """The connection failed in the middle of a response."""

    def __init__(self, address: str, why: str) -> None:
        super().__init__(f"the response from {address} was interrupted ({why}): try again")
        self.address = address


def is_transient_error(error: SwarmletError) -> bool:
    """Return True if a retry may succeed soon, for example after an agent restart or a leader election."""
    return isinstance(error, NoAgentError | ConnectionLostError) or (
        isinstance(error, ApiError) and error.problem.status in TRANSIENT_STATUSES
    )


class NotAnAgentError(SwarmletError):
    """The server is not a swarmlet agent of a compatible version."""

    def __init__(self, detail: str, address: str = "") -> None:
        where = f" at {address}" if address else ""
        super().__init__(
            f"the server{where} is not a compatible agent ({detail}): set {ADDRESS_VARIABLE} to an agent's address"
        )
