"""Quorum failure detection: a node has failed only if a majority of the voters reports it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.voting import majority
from swarmlet.workloads.controllers.nodes.failure_detection import (
    FAILURE_REPORT_TTL_S,
    FailureReport,
    locally_failed_nodes,
    quorum_failed_nodes,
)
from tests.workloads.controllers.controllers_builders import an_observed_node

NOW = 100.0
A, B, C, D, E, X = (NodeId(name) for name in "abcdex")


def voters(*nodes: NodeId) -> frozenset[NodeId]:
    return frozenset(nodes)


def failure_reports(**opinions: str) -> dict[NodeId, FailureReport]:
    """Build current failure reports: `failure_reports(a="x")` means that voter a reports x as failed."""
    return {NodeId(voter): FailureReport(frozenset(map(NodeId, gone)), NOW) for voter, gone in opinions.items()}


def seen(**liveness: Liveness) -> ObservedState:
    return ObservedState(
        {NodeId(name): an_observed_node(name, node_liveness) for name, node_liveness in liveness.items()}
    )


@pytest.mark.parametrize(
    ("voting", "opinions", "gone"),
    [
        (voters(A), failure_reports(a="x"), {X}),
        (voters(A, B, C), failure_reports(a="x", b="", c=""), set()),
        (voters(A, B, C), failure_reports(a="x"), set()),
        (voters(A, B, C), failure_reports(a="x", b="x"), {X}),
        (voters(A, B, X), failure_reports(a="x", b="x"), {X}),
        (voters(A, B, X), failure_reports(a="x", b=""), set()),
        (voters(A, X), failure_reports(a="x"), set()),
        (voters(A, B, C, D, E), failure_reports(a="x", b="x"), set()),
        (voters(A, B, C, D, E), failure_reports(a="xd", b="xd", c="x"), {X}),
    ],
    ids=[
        "one voter decides alone",
        "dead for the leader only",
        "the others are silent",
        "two of three agree",
        "a dead voter is silent, two of three agree",
        "a dead voter is silent, one doubts",
        "two voters, one dead: no quorum is left",
        "two of five are too few",
        "each accused is counted by itself",
    ],
)
def test_node_fails_only_when_a_majority_of_voters_reports_it(
    voting: frozenset[NodeId], opinions: dict[NodeId, FailureReport], gone: set[NodeId]
) -> None:
    assert quorum_failed_nodes([voting], opinions, NOW) == gone


def test_learner_reports_do_not_count() -> None:
    assert quorum_failed_nodes([voters(A, B, C)], failure_reports(a="x", d="x", e="x"), NOW) == set()


def test_expired_failure_report_does_not_count() -> None:
    opinions = failure_reports(a="x") | {B: FailureReport(frozenset({X}), NOW - FAILURE_REPORT_TTL_S - 0.1)}

    assert quorum_failed_nodes([voters(A, B, C)], opinions, NOW) == set()
    assert quorum_failed_nodes([voters(A, B, C)], opinions, NOW - 1) == {X}


def test_joint_configuration_needs_a_majority_of_both_voter_sets() -> None:
    old, new = voters(A, B, C), voters(C, D, E)

    assert quorum_failed_nodes([new, old], failure_reports(a="x", b="x"), NOW) == set()
    assert quorum_failed_nodes([new, old], failure_reports(a="x", b="x", d="x", e="x"), NOW) == {X}
    assert quorum_failed_nodes([old, voters()], failure_reports(a="x", b="x"), NOW) == {X}, (
        "no second set, no second quorum"
    )


def test_no_node_fails_without_voters() -> None:
    assert quorum_failed_nodes([voters()], failure_reports(a="x"), NOW) == set()


NODES = st.frozensets(st.sampled_from([A, B, C, D, E, X]))


@given(NODES, st.dictionaries(st.sampled_from([A, B, C, D, E, X]), st.builds(FailureReport, NODES, st.just(NOW))))
def test_node_is_failed_exactly_when_a_majority_reports_it(
    voting: frozenset[NodeId], opinions: dict[NodeId, FailureReport]
) -> None:
    gone = quorum_failed_nodes([voting], opinions, NOW)

    for node in (A, B, C, D, E, X):
        against = [voter for voter in voting if voter in opinions and node in opinions[voter].failed_nodes]
        assert (node in gone) == (len(against) * 2 > len(voting) > 0)


def test_suspect_left_and_local_nodes_are_not_reported_as_failed() -> None:
    observed = seen(a=Liveness.DEAD, b=Liveness.DEAD, c=Liveness.SUSPECT, d=Liveness.LEFT, e=Liveness.ALIVE)

    assert locally_failed_nodes(A, observed, [A, B, C, D, E], 0.0, 30.0) == {B}


def test_never_seen_node_is_reported_as_failed_after_the_listening_period() -> None:
    observed = seen(a=Liveness.ALIVE)

    assert locally_failed_nodes(A, observed, [A, B], 29.0, 30.0) == set()
    assert locally_failed_nodes(A, observed, [A, B], 30.0, 30.0) == {B}


def test_two_of_three_voters_are_a_majority() -> None:
    assert majority(len(voters(A, B, C))) == 2
