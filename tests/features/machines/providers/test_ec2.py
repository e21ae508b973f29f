"""The real SDK against moto's server. A proxy in between records requests and injects the faults that moto lacks."""

import base64
import http.client
import logging
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl

import pytest

from swarmlet.features.machines.providers import create_provider
from swarmlet.features.machines.providers.interface import Provider, ProviderFailed, ProviderRefused, SoldOut
from swarmlet.model.machines import MachineOffer, ProviderKind
from tests.features.machines.providers.contract import USER_DATA, Connect, Contract, a_request
from tests.features.machines.providers.endpoint import serve

pytestmark = pytest.mark.full
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "AKIAPOOL", "AWS_SECRET_ACCESS_KEY": "wJalrXUtnFEMIK7MDENG"}


class Cloud:
    def __init__(self, port: int, client, settings: dict) -> None:
        self.url, self.port, self.client, self.settings = "", port, client, settings
        self.launches: list[dict[str, str]] = []
        self.authorization = ""
        self.launch_error: tuple[int, str] | None = None

    def connect(self, **settings: object) -> Provider:
        return create_provider(ProviderKind.EC2, {**self.settings, "endpoint": self.url, **settings}, CREDENTIALS)

    def respond(self, request: BaseHTTPRequestHandler, body: bytes) -> tuple[int, bytes] | None:
        self.authorization = request.headers["Authorization"]
        if (parameters := dict(parse_qsl(body.decode())))["Action"] == "RunInstances":
            self.launches.append(parameters)
            if self.launch_error:
                status, code = self.launch_error
                error = f"<Error><Code>{code}</Code><Message>failed: {parameters['UserData']}</Message></Error>"
                return (status, f"<Response><Errors>{error}</Errors></Response>".encode()) if status else None
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as upstream:
            upstream.request("POST", "/", body, dict(request.headers))
            response = upstream.getresponse()
            return response.status, response.read()


@pytest.fixture(scope="module")
def moto() -> Iterator[tuple]:
    import boto3
    from moto.server import ThreadedMotoServer

    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("AWS_EC2_METADATA_DISABLED", "true")
        server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        server.start()
        try:
            port = server.get_host_and_port()[1]
            client = boto3.Session("key", "secret").client("ec2", "eu-west-1", endpoint_url=f"http://127.0.0.1:{port}")
            images = client.describe_images(Filters=[{"Name": "architecture", "Values": ["x86_64"]}])["Images"]
            client.create_key_pair(KeyName="ada")
            settings = {
                "region": "eu-west-1",
                "sizes": ["t3.medium"],
                "image": images[0]["ImageId"],
                "subnets": [subnet["SubnetId"] for subnet in client.describe_subnets()["Subnets"][:2]],
                "security_groups": [client.describe_security_groups()["SecurityGroups"][0]["GroupId"]],
            }
            yield port, client, settings
        finally:
            server.stop()


@pytest.fixture
def cloud(moto: tuple) -> Iterator[Cloud]:
    cloud = Cloud(*moto)
    with serve(cloud.respond) as cloud.url:
        yield cloud


@pytest.fixture
def connect(cloud: Cloud) -> Connect:
    return cloud.connect


class TestContract(Contract):
    pass


def test_each_size_is_offered_in_each_subnets_zone(cloud: Cloud) -> None:
    assert cloud.connect(hourly_costs={"t3.medium": 0.04}).list_offers() == [
        MachineOffer(size="t3.medium", location=f"eu-west-1{zone}", cpus=2, memory_bytes=4 << 30, hourly_cost=0.04)
        for zone in "ab"
    ]


def test_a_size_of_another_architecture_is_refused(cloud: Cloud) -> None:
    with pytest.raises(ProviderRefused, match="can't run an x86_64 image"):
        cloud.connect(sizes=["t4g.small"]).list_offers()


def test_an_instance_has_its_user_data_key_zone_and_imdsv2(cloud: Cloud, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    provider = cloud.connect(ssh_key="ada")
    server = provider.create_server(a_request(provider, offer=provider.list_offers()[1]))
    assert not [record for record in caplog.records if record.name.startswith("botocore")]
    [instance] = cloud.client.describe_instances(InstanceIds=[server.id])["Reservations"][0]["Instances"]
    assert (instance["KeyName"], instance["Placement"]["AvailabilityZone"]) == ("ada", "eu-west-1b")
    assert cloud.launches[0]["MetadataOptions.HttpTokens"] == "required"
    user_data = cloud.client.describe_instance_attribute(InstanceId=server.id, Attribute="userData")["UserData"]
    assert base64.b64decode(user_data["Value"]).decode() == USER_DATA


def test_a_repeated_request_has_the_same_client_token(cloud: Cloud) -> None:
    # moto ignores the token, so only the requests can be checked.
    request = a_request(cloud.connect())
    for sent in (request, request, a_request(cloud.connect(), request.cluster_id)):
        cloud.connect().create_server(sent)
    first, repeated, other = (launch["ClientToken"] for launch in cloud.launches)
    assert first == repeated != other


def test_listing_reads_all_pages_and_includes_stopped_instances(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmlet.features.machines.providers.ec2.PAGE_SIZE", 5)
    provider = cloud.connect()
    offer_request = a_request(provider)
    created = [provider.create_server(a_request(provider, offer_request.cluster_id)).id for _ in range(6)]
    cloud.client.stop_instances(InstanceIds=created[:1])
    servers = provider.list_servers(offer_request.cluster_id)
    assert {server.id for server in servers} == set(created)
    assert {server.id: server.problem for server in servers if server.problem} == {
        created[0]: "ec2: its state is stopped"
    }


def test_the_check_finds_what_would_fail_a_launch(cloud: Cloud) -> None:
    vpc = cloud.client.create_vpc(CidrBlock="10.9.0.0/16")["Vpc"]["VpcId"]
    foreign_group = cloud.client.create_security_group(GroupName="other", Description="other", VpcId=vpc)["GroupId"]
    for settings, cloud.launch_error, message in [
        ({"security_groups": ["sg-00000000"]}, None, "sg-00000000"),
        ({"security_groups": [foreign_group]}, None, "different VPCs"),
        ({"ssh_key": "bob"}, None, "bob"),
        ({"disk": "1g"}, None, "needs a larger disk"),
        ({"ssh_key": "ada"}, (403, "UnauthorizedOperation"), "UnauthorizedOperation"),
    ]:
        provider = cloud.connect(**settings)
        with pytest.raises(ProviderRefused, match=message):
            provider.check_settings(provider.list_offers())
    assert [launch["DryRun"] for launch in cloud.launches] == ["true"]


def test_failed_launches_are_classified_and_not_repeated(cloud: Cloud) -> None:
    provider = cloud.connect()
    request = a_request(provider)
    for cloud.launch_error, expected in [
        ((500, "InsufficientInstanceCapacity"), SoldOut),
        ((503, "RequestLimitExceeded"), ProviderRefused),
        ((403, "UnauthorizedOperation"), ProviderRefused),
        ((400, "IdempotentParameterMismatch"), ProviderFailed),
        ((500, "InternalError"), ProviderFailed),
        ((0, "no response"), ProviderFailed),
    ]:
        cloud.launches.clear()
        with pytest.raises(ProviderFailed) as raised:
            provider.create_server(request)
        assert (type(raised.value), len(cloud.launches)) == (expected, 1), cloud.launch_error
        assert cloud.launches[0]["UserData"][:20] not in str(raised.value)


def test_the_environments_profile_and_keys_are_ignored(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_PROFILE", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "ambient")
    assert cloud.connect().list_servers("none") == []
    assert "Credential=AKIAPOOL/" in cloud.authorization
