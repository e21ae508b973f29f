"""The errors of a request. Each is a `SwarmletError` whose text names the cause and the next step."""

from http import HTTPStatus

from swarmlet.api.schema import Problem
from swarmlet.errors import SwarmletError

ADDRESS_VARIABLE = "SWARMLET_ADDR"
PASSING = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
"""The peer that answers can't have what is asked for now, from the leader or from a task's node."""


class NoPeer(SwarmletError):
    def __init__(self, failures: list[str], *, was_distrusted: bool = False, advice: str = "") -> None:
        """`was_distrusted`: an agent runs there, but the client could not verify it. `advice`: a better next step."""
        next_step = (
            "is an agent running? one that was just started takes a few seconds; "
            f"for one on another host, set {ADDRESS_VARIABLE} to its address, and open its API there (api.listen)"
        )
        if was_distrusted:
            next_step = "is the credential of this cluster, and newer than its last restore?"
        super().__init__(f"no peer answered ({'; '.join(failures)}): {advice or next_step}")


class ApiError(SwarmletError):
    """The peer refused, in its own words."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.detail)
        self.problem = problem


class OutcomeUnknown(SwarmletError):
    """It may have been done or not, and must not be done twice."""

    def __init__(self, address: str, why: str, shown_by: str) -> None:
        super().__init__(f"{address}: {why}; it may have been done or not: see '{shown_by}' before you do it again")
        self.shown_by = shown_by


class BrokenOff(SwarmletError):
    def __init__(self, address: str, why: str) -> None:
        super().__init__(f"the answer of {address} broke off ({why}): try again")
        self.address = address


def may_pass(error: SwarmletError) -> bool:
    """Whether the same request may be answered in a moment: an agent restarts, say, or a leader is being elected."""
    return isinstance(error, NoPeer | BrokenOff) or (isinstance(error, ApiError) and error.problem.status in PASSING)


class NotAPeer(SwarmletError):
    def __init__(self, what: str, address: str = "") -> None:
        where = f" at {address}" if address else ""
        super().__init__(
            f"what answers{where} is no peer of this version ({what}): set {ADDRESS_VARIABLE} to a peer's address"
        )
