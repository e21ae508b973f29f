import sys

import pytest

from swarmlet.features.machines.providers import create_provider
from swarmlet.features.machines.providers.interface import ProviderMisconfigured
from swarmlet.model.machines import ProviderKind

HETZNER, TOKEN = {"sizes": ["cx23"], "locations": ["fsn1"]}, {"HCLOUD_TOKEN": "token"}
EC2 = {
    "region": "eu-west-1",
    "sizes": ["t3.small"],
    "image": "ami-1",
    "subnets": ["subnet-1"],
    "security_groups": ["sg-1"],
}
AWS_KEY = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}


@pytest.mark.parametrize(
    ("kind", "settings", "credentials", "message"),
    [
        ("hetzner", HETZNER, {}, "needs the credential HCLOUD_TOKEN"),
        ("hetzner", HETZNER, {**TOKEN, "TOKEN": "x"}, "has no credential 'TOKEN'"),
        ("hetzner", {"sizes": ["cx23"]}, TOKEN, "setting 'locations': field required"),
        ("hetzner", {**HETZNER, "network": 1}, TOKEN, "'network': unknown setting: use sizes, locations"),
        ("hetzner", {**HETZNER, "endpoint": "http://example.com"}, TOKEN, "'endpoint': must be an https:// URL"),
        ("ec2", {**EC2, "disk": "much"}, AWS_KEY, "'much' is not a valid size"),
        ("command", {"command": ["true"]}, {"A=b": ""}, "not a valid environment variable"),
    ],
)
def test_a_mistake_is_named(kind: str, settings: dict, credentials: dict, message: str) -> None:
    with pytest.raises(ProviderMisconfigured, match=message):
        create_provider(ProviderKind(kind), settings, credentials)


def test_a_missing_sdk_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "hcloud", None)
    monkeypatch.delitem(sys.modules, "swarmlet.features.machines.providers.hetzner", raising=False)
    with pytest.raises(ProviderMisconfigured, match=r"swarmlet\[hetzner\]"):
        create_provider(ProviderKind.HETZNER, HETZNER, TOKEN)
