"""Every field of a spec is classified for copies, and the classification is what the derivation does."""

from collections.abc import Iterator
from typing import get_args

import pytest

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.service.ingress import (
    ForwardAuth,
    HttpPolicy,
    RegexRedirect,
    RequestRateLimit,
)
from swarmlet.model.spec import ExposedPort, PublishedPort, ServiceSpec
from swarmlet.workloads.stack_isolation.fields import FIELD_RULES, Treatment, copy_fields
from swarmlet.workloads.stack_isolation.route_restrictions import UNRESTRICTED, add_restrictions


def list_models(annotation: object) -> Iterator[type[FrozenModel]]:
    if isinstance(annotation, type) and issubclass(annotation, FrozenModel):
        yield annotation
        for field in annotation.model_fields.values():
            yield from list_models(field.annotation)
    for argument in get_args(annotation):
        yield from list_models(argument)


def test_every_field_of_a_spec_is_classified() -> None:
    declared = {model.__name__: set(model.model_fields) for model in list_models(ServiceSpec)}
    classified = {model.__name__: set(rules) for model, rules in FIELD_RULES.items()}

    assert classified == declared, "say in FIELD_RULES what a copy of a stack does with each field"


def test_every_field_that_is_not_kept_has_a_reason() -> None:
    for rules in FIELD_RULES.values():
        assert all(rule.reason or rule.treatment is Treatment.KEPT for rule in rules.values())


def test_unclassified_field_is_not_copied() -> None:
    class RestrictedPort(ExposedPort):
        is_private: bool = False

    with pytest.raises(TypeError, match="does not say what a copy does with RestrictedPort"):
        copy_fields(RestrictedPort(target=80))


def test_derivation_cannot_change_a_kept_field_or_skip_a_rewritten_one() -> None:
    port = PublishedPort(target=80, published=8080, host_address="127.0.0.1", choice=(1, 2))

    assert copy_fields(port, published=None) == PublishedPort(target=80, published=None, host_address="127.0.0.1")
    with pytest.raises(TypeError, match="host_address"):
        copy_fields(port, published=None, host_address="")
    with pytest.raises(TypeError, match="published"):
        copy_fields(port)


def test_every_restriction_of_a_route_is_imposed_on_later_files() -> None:
    restrictions = {
        "is_denied": True,
        "is_internal": True,
        "allow_from": ("192.0.2.0/24",),
        "rate": RequestRateLimit(requests_per_s=1, burst=1),
        "body_bytes_max": 1,
        "regex_redirects": (RegexRedirect(pattern="a", replacement="b"),),
        "users": {"ada": "hash"},
        "forward_auth": (ForwardAuth(service="shop.auth", port=80),),
        "request_headers": {"X-User": ""},
        "middlewares": ("office",),
        "original_hosts": ("shop.test",),
        "plain": "redirect",
    }
    matching = {"is_exact", "is_string_prefix"}
    target = {"strips_path", "rewrites", "is_passthrough", "redirect"}
    transport = {"response_headers", "compresses", "response_timeout_s", "is_sticky", "is_http2", "is_https"}
    policy = HttpPolicy(**restrictions)

    assert {*restrictions, *matching, *target, *transport, "backend_tls"} == HttpPolicy.model_fields.keys()
    assert add_restrictions(UNRESTRICTED, policy) == policy
