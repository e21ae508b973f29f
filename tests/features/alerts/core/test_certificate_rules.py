"""The alerts about a host's first certificate, and about certificates that no route needs."""

import pytest

from swarmlet.features.alerts.core.cluster_rules import AlertContext, evaluate_cluster_rules
from swarmlet.model.certificates import AcmeAccount
from swarmlet.model.frozen import StoredModel
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import ObservedState
from tests.workloads.controllers.certificates_builders import (
    AUTHORITY,
    DAY_S,
    NOW,
    SEALED,
    a_certificate,
    a_state,
    an_order,
)

SHOP, WILDCARD = "shop.example.org", "*.example.org"
OUTAGE = AcmeAccount(directory=AUTHORITY, private_key=SEALED, thumbprint="", problem="no response")


def list_alerts(*contents: str | StoredModel) -> list[str]:
    context = AlertContext(a_state(*contents), ObservedState(), NodeId("n1"), NOW, frozenset())
    return [f"{condition.key.rule}: {condition.summary}" for condition in evaluate_cluster_rules(context)]


@pytest.mark.parametrize(
    ("contents", "cause"),
    [
        ((an_order(SHOP, problem="connection refused"),), "connection refused"),
        ((an_order(WILDCARD, problem="wrong token"),), "wrong token"),
        ((an_order(SHOP), OUTAGE), f"{AUTHORITY} is unavailable (no response)"),
    ],
)
def test_failing_first_certificate_is_an_alert(contents: tuple[StoredModel, ...], cause: str) -> None:
    assert list_alerts(SHOP, *contents) == [f"certificate-missing: {SHOP} has no trusted certificate: {cause}"]


def test_pending_order_and_failing_renewal_are_no_missing_certificate() -> None:
    assert not list_alerts(SHOP, an_order(SHOP))
    assert not list_alerts(SHOP, an_order(SHOP, problem="connection refused"), a_certificate(SHOP))


def test_certificate_of_a_removed_preview_expires_without_an_alert() -> None:
    expiring = a_certificate(WILDCARD, valid_from=NOW - 89 * DAY_S, expires_at=NOW + DAY_S)

    assert list_alerts(SHOP, expiring)
    assert not list_alerts("example.net", expiring)
