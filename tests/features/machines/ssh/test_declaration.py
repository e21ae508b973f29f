"""The validation of host arguments and of YAML documents."""

import pytest

from swarmlet.errors import SwarmletError
from swarmlet.features.machines.ssh.declaration import Declaration, parse_document, validate_document


def test_a_host_may_have_a_name_before_its_destination() -> None:
    arguments = {"network": "10.0.0.0/16", "hosts": ["root@203.0.113.1", "web2=deploy@example.com:2222"]}

    declared = validate_document(Declaration, arguments)

    assert str(declared.network) == "10.0.0.0/16"
    assert [(host.ssh, host.name) for host in declared.hosts] == [
        ("root@203.0.113.1", None),
        ("deploy@example.com:2222", "web2"),
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("hosts: [a]\nhosts: [b]", "m.yaml:2:1.*already in line 1"),
        ("hosts: [a, {ssh: b, nmae: c}]", r"m.yaml: hosts\[1\].nmae: unknown key"),
        ("hosts: [Web=a]", r"hosts\[0\].name: expected lower-case"),
        ("hosts: [{ssh: a, role: boss}]", r"hosts\[0\].role: expected 'node' or 'voter'"),
        ("network: 10.0.0.1/16", "network: .*not a valid"),
        ("- a", "top level: expected keys and values"),
    ],
)
def test_mistake_is_reported_with_its_place(text: str, message: str) -> None:
    with pytest.raises(SwarmletError, match=message):
        parse_document(Declaration, text, "m.yaml")
