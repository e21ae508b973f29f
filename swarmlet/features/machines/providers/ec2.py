"""Instances in AWS EC2. API reference: https://docs.aws.amazon.com/AWSEC2/latest/APIReference/.

Only the pool's credentials and settings apply: no profile, instance role or endpoint from the environment.
"""

import hashlib
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import boto3
import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from pydantic import Field, NonNegativeFloat

from swarmlet.features.machines.providers.common import (
    CLUSTER_TAG,
    REQUEST_TIMEOUT_S,
    Deadline,
    Endpoint,
    Name,
    Names,
    Size,
    build_server,
    build_tags,
    check_tags,
    report_failures_as_refusals,
)
from swarmlet.features.machines.providers.interface import (
    ProviderFailed,
    ProviderRefused,
    Server,
    ServerRequest,
    SoldOut,
)
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.machines import MachineOffer

PAGE_SIZE = 100
ARCHITECTURES = {"x86_64": "amd64", "arm64": "arm64"}
STOPPED_STATES = ("shutting-down", "stopping", "stopped")
LIVE_STATES = ("pending", "running", *STOPPED_STATES)
SOLD_OUT_CODES = ("InsufficientInstanceCapacity", "InsufficientFreeAddressesInSubnet", "Unsupported")
UNCERTAIN_CODES = ("IdempotentParameterMismatch", "IdempotentInstanceTerminated", "RequestTimeout")
"""Error codes with a 4xx status after which an instance may exist nevertheless, so they are no refusals."""


class Settings(FrozenModel):
    """Settings of a pool in EC2."""

    region: str = Field(pattern=r"^[a-z]+(-[a-z0-9]+)+$")
    sizes: Names
    """The allowed instance types. They must have the image's architecture."""
    image: Name
    """The ID of an AMI with cloud-init."""
    subnets: Names
    """IDs of subnets, one for each allowed availability zone."""
    security_groups: Names
    """IDs of security groups."""
    ssh_key: str = ""
    """The name of a key pair that may log in as the image's default user."""
    public_ipv4: bool = True
    """Whether instances get a public IPv4 address."""
    disk: Size = 40 << 30
    """The size of the encrypted root volume."""
    hourly_costs: dict[str, NonNegativeFloat] = Field(default_factory=dict)
    """Prices by instance type. The EC2 API has none."""
    endpoint: Endpoint | None = None
    """The API's URL, if it is not the region's."""


class Ec2Provider:
    """Creates on-demand instances in one region."""

    def __init__(self, settings: Settings, credentials: Mapping[str, str]) -> None:
        self._settings = settings
        self._disk_gib = -(-settings.disk // 2**30)  # rounded up
        logging.getLogger("botocore").setLevel(logging.WARNING)  # its debug log contains requests
        # Ignore this host's AWS profile and files. Each tuple is (config key, environment variable, default,
        # converter).
        session = botocore.session.Session(
            session_vars={
                "profile": (None, None, None, None),
                "config_file": (None, None, os.devnull, None),
                "credentials_file": (None, None, os.devnull, None),
            }
        )
        self._client = boto3.Session(botocore_session=session).client(
            "ec2",
            region_name=settings.region,
            endpoint_url=settings.endpoint,
            aws_access_key_id=credentials["AWS_ACCESS_KEY_ID"].strip(),
            aws_secret_access_key=credentials["AWS_SECRET_ACCESS_KEY"].strip(),
            aws_session_token=credentials.get("AWS_SESSION_TOKEN", "").strip() or None,
            config=Config(
                retries={"mode": "standard", "total_max_attempts": 1},
                connect_timeout=REQUEST_TIMEOUT_S,
                read_timeout=REQUEST_TIMEOUT_S,
                defaults_mode="legacy",
                ignore_configured_endpoint_urls=True,
            ),
        )

    def list_offers(self) -> list[MachineOffer]:
        """Return the allowed instance types in the subnets' zones."""
        architecture = self._describe_image()["Architecture"]
        zones = self._describe_subnets()
        offers = []
        for size in self._list("describe_instance_types", "InstanceTypes", InstanceTypes=self._settings.sizes):
            name = size["InstanceType"]
            if architecture not in size["ProcessorInfo"]["SupportedArchitectures"]:
                raise ProviderRefused(f"{name} can't run an {architecture} image: use a pool for each architecture")
            for zone in zones:
                offer = MachineOffer(
                    size=name,
                    location=zone,
                    cpus=size["VCpuInfo"]["DefaultVCpus"],
                    memory_bytes=size["MemoryInfo"]["SizeInMiB"] << 20,
                    architecture=ARCHITECTURES[architecture],
                    hourly_cost=self._settings.hourly_costs.get(name),
                )
                offers.append(offer)
        return offers

    def check_settings(self, offers: Sequence[MachineOffer]) -> None:
        """Check the security groups, the key pair and the disk size, and dry-run a launch of each size."""
        settings = self._settings
        subnets = self._list("describe_subnets", "Subnets", SubnetIds=settings.subnets)
        groups = self._list("describe_security_groups", "SecurityGroups", GroupIds=settings.security_groups)
        if len({resource["VpcId"] for resource in subnets + groups}) > 1:
            raise ProviderRefused("the subnets and security groups are in different VPCs: choose those of one")
        if settings.ssh_key:
            with _classify_errors():
                self._client.describe_key_pairs(KeyNames=[settings.ssh_key])

        image = self._describe_image()
        for mapping in image["BlockDeviceMappings"]:
            size_gib = mapping.get("Ebs", {}).get("VolumeSize", 0)
            if mapping["DeviceName"] == image["RootDeviceName"] and size_gib > self._disk_gib:
                raise ProviderRefused(f"image {settings.image} needs a larger disk: set 'disk' to {size_gib}g or more")

        # Policies often restrict the instance types.
        for offer in {offer.size: offer for offer in offers}.values():
            launch = self._build_launch(ServerRequest("check", "check", "check", offer, "#cloud-config\n{}\n"))
            with _classify_errors():
                try:
                    self._client.run_instances(**launch, DryRun=True)
                except ClientError as error:
                    if error.response.get("Error", {}).get("Code") != "DryRunOperation":  # EC2's way to say yes
                        raise

    def list_servers(self, cluster_id: str) -> list[Server]:
        """Return the cluster's instances that are not terminated."""
        return self._find_servers(f"tag:{CLUSTER_TAG}", cluster_id)

    def create_server(self, request: ServerRequest) -> Server:
        """Launch an instance. Its client token keeps a repeated request from launching another."""
        launch = self._build_launch(request)
        with _classify_errors():
            response = self._client.run_instances(**launch)
        instance = response["Instances"][0]
        return build_server(instance["InstanceId"], build_tags(request), self._select_address(instance))

    def delete_server(self, server: Server) -> None:
        """Terminate an instance by ID after checking its tags."""
        with report_failures_as_refusals():
            matching_servers = self._find_servers("instance-id", server.id)
        if matching_servers:
            check_tags(matching_servers[0], server)
            with _classify_errors():
                self._client.terminate_instances(InstanceIds=[server.id])

    def _build_launch(self, request: ServerRequest) -> dict[str, Any]:
        """Return the parameters of `RunInstances`. Raises only `ProviderRefused`, since nothing is launched yet."""
        settings = self._settings
        offer = request.offer
        with report_failures_as_refusals():
            root_device = self._describe_image()["RootDeviceName"]
            subnets = self._describe_subnets()
        if offer.location not in subnets:
            raise ProviderRefused(f"none of the subnets is in {offer.location}: save the pool again")

        tag_values = {**build_tags(request), "Name": request.name}
        tags = [{"Key": key, "Value": value} for key, value in tag_values.items()]
        identity = f"{request.cluster_id}/{request.machine_id}/{offer.size}/{offer.location}"
        volume = {"VolumeSize": self._disk_gib, "VolumeType": "gp3", "Encrypted": True}
        interface = {"DeviceIndex": 0, "SubnetId": subnets[offer.location], "Groups": settings.security_groups}

        return {
            "ClientToken": hashlib.sha256(identity.encode()).hexdigest(),
            "ImageId": settings.image,
            "InstanceType": offer.size,
            "MinCount": 1,
            "MaxCount": 1,
            "UserData": request.user_data,
            # The user data contains the join token. A hop limit of 1 keeps containers from reading it.
            "MetadataOptions": {"HttpTokens": "required", "HttpPutResponseHopLimit": 1, "HttpEndpoint": "enabled"},
            "NetworkInterfaces": [{**interface, "AssociatePublicIpAddress": settings.public_ipv4}],
            "BlockDeviceMappings": [{"DeviceName": root_device, "Ebs": {**volume, "DeleteOnTermination": True}}],
            "TagSpecifications": [{"ResourceType": kind, "Tags": tags} for kind in ("instance", "volume")],
            **({"KeyName": settings.ssh_key} if settings.ssh_key else {}),
        }

    def _find_servers(self, name: str, value: str) -> list[Server]:
        """Return the instances that are not terminated and match the EC2 filter `name` with `value`."""
        filters = [{"Name": name, "Values": [value]}, {"Name": "instance-state-name", "Values": LIVE_STATES}]
        servers = []
        for reservation in self._list("describe_instances", "Reservations", Filters=filters, MaxResults=PAGE_SIZE):
            for instance in reservation["Instances"]:
                tags = {tag["Key"]: tag["Value"] for tag in instance.get("Tags", ())}
                state = instance["State"]["Name"]
                problem = f"its state is {state}" if state in STOPPED_STATES else ""
                servers.append(build_server(instance["InstanceId"], tags, self._select_address(instance), problem))
        return servers

    def _select_address(self, instance: Mapping[str, Any]) -> str:
        """Return the instance's address for SSH, or an empty string if it has none yet."""
        # EC2 assigns the private address earlier, but a caller that expects a public one could not reach it.
        return str(instance.get("PublicIpAddress" if self._settings.public_ipv4 else "PrivateIpAddress", ""))

    def _describe_image(self) -> dict[str, Any]:
        if not (images := self._list("describe_images", "Images", ImageIds=[self._settings.image])):
            raise ProviderRefused(f"{self._settings.region} has no image {self._settings.image}: choose another")
        return images[0]

    def _describe_subnets(self) -> dict[str, str]:
        """Return the configured subnets' IDs by availability zone."""
        subnets = self._list("describe_subnets", "Subnets", SubnetIds=self._settings.subnets)
        by_zone = {subnet["AvailabilityZone"]: subnet["SubnetId"] for subnet in subnets}
        if len(by_zone) < len(subnets):
            raise ProviderRefused("two subnets are in the same availability zone: list one for each zone")
        return by_zone

    def _list(self, operation: str, key: str, **parameters: Any) -> list[dict[str, Any]]:
        """Call a paginated EC2 operation, and return the items under `key` from all pages."""
        deadline = Deadline()
        items = []
        with _classify_errors():
            for page in self._client.get_paginator(operation).paginate(**parameters):
                deadline.check()
                items += page[key]
        return items


@contextmanager
def _classify_errors() -> Iterator[None]:
    """Translate SDK errors to `SoldOut`, `ProviderRefused` (no effect) or `ProviderFailed` (effect unknown)."""
    try:
        yield
    except ClientError as error:
        details = error.response.get("Error", {})
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        code = details.get("Code") or str(status)
        message = f"{details.get('Message')} ({code})"
        if code in SOLD_OUT_CODES:
            raise SoldOut(message) from None
        # A numeric code means that the response was not EC2's. Throttling is the one refusal with a 5xx status.
        is_client_error = 400 <= status < 500 and not code.isdecimal() and code not in UNCERTAIN_CODES
        is_refused = is_client_error or code == "RequestLimitExceeded"
        raise (ProviderRefused if is_refused else ProviderFailed)(message) from None
    except BotoCoreError as error:
        raise ProviderFailed(str(error)) from None


build_provider = Ec2Provider
