"""Reporting of invariant violations in a simulation run."""


class Violation(AssertionError):
    """An invariant is broken."""


def check(holds: bool, invariant: str, *facts: object) -> None:
    if not holds:
        raise Violation(f"{invariant}: {', '.join(map(str, facts))}")
