"""Fixture that runs tests of visible ingress behaviour against both the embedded engine and Envoy."""

import pytest

from tests.network.ingress import ingress_builders


@pytest.fixture(params=["embedded", pytest.param("envoy", marks=pytest.mark.full)])
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(ingress_builders, "has_envoy", request.param == "envoy")
    return str(request.param)
