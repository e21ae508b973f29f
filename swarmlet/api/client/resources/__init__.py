"""The resources of the API, as attributes of a client. Each loads its schema at its first use, so commands start fast.

A new resource is a class of `Calls` in this package and a property here.
"""

from typing import TYPE_CHECKING, Generic

from swarmlet.api.client.calls import ModeT

if TYPE_CHECKING:
    from swarmlet.api.client.resources.access import AccessApi, AuditApi, OidcApi
    from swarmlet.api.client.resources.alerts import AlertsApi
    from swarmlet.api.client.resources.cluster import ClusterApi, NodesApi, VotersApi
    from swarmlet.api.client.resources.deaths import DeathsApi
    from swarmlet.api.client.resources.diagnose import DiagnosisApi
    from swarmlet.api.client.resources.identity import CaApi, JoinTokensApi
    from swarmlet.api.client.resources.ingress import CertificatesApi, IngressApi
    from swarmlet.api.client.resources.policies import PoliciesApi
    from swarmlet.api.client.resources.secrets import BackupsApi, ConfigsApi, SecretsApi
    from swarmlet.api.client.resources.services import JobsApi, ServicesApi, TasksApi
    from swarmlet.api.client.resources.stacks import KvApi, StacksApi


class ApiResources(Generic[ModeT]):
    @property
    def access(self) -> "AccessApi[ModeT]":
        from swarmlet.api.client.resources.access import AccessApi

        return AccessApi(self)

    @property
    def alerts(self) -> "AlertsApi[ModeT]":
        from swarmlet.api.client.resources.alerts import AlertsApi

        return AlertsApi(self)

    @property
    def audit(self) -> "AuditApi[ModeT]":
        from swarmlet.api.client.resources.access import AuditApi

        return AuditApi(self)

    @property
    def backups(self) -> "BackupsApi[ModeT]":
        from swarmlet.api.client.resources.secrets import BackupsApi

        return BackupsApi(self)

    @property
    def ca(self) -> "CaApi[ModeT]":
        from swarmlet.api.client.resources.identity import CaApi

        return CaApi(self)

    @property
    def certificates(self) -> "CertificatesApi[ModeT]":
        from swarmlet.api.client.resources.ingress import CertificatesApi

        return CertificatesApi(self)

    @property
    def cluster(self) -> "ClusterApi[ModeT]":
        from swarmlet.api.client.resources.cluster import ClusterApi

        return ClusterApi(self)

    @property
    def configs(self) -> "ConfigsApi[ModeT]":
        from swarmlet.api.client.resources.secrets import ConfigsApi

        return ConfigsApi(self)

    @property
    def diagnosis(self) -> "DiagnosisApi[ModeT]":
        from swarmlet.api.client.resources.diagnose import DiagnosisApi

        return DiagnosisApi(self)

    @property
    def deaths(self) -> "DeathsApi[ModeT]":
        from swarmlet.api.client.resources.deaths import DeathsApi

        return DeathsApi(self)

    @property
    def ingress(self) -> "IngressApi[ModeT]":
        from swarmlet.api.client.resources.ingress import IngressApi

        return IngressApi(self)

    @property
    def jobs(self) -> "JobsApi[ModeT]":
        from swarmlet.api.client.resources.services import JobsApi

        return JobsApi(self)

    @property
    def join_tokens(self) -> "JoinTokensApi[ModeT]":
        from swarmlet.api.client.resources.identity import JoinTokensApi

        return JoinTokensApi(self)

    @property
    def kv(self) -> "KvApi[ModeT]":
        from swarmlet.api.client.resources.stacks import KvApi

        return KvApi(self)

    @property
    def nodes(self) -> "NodesApi[ModeT]":
        from swarmlet.api.client.resources.cluster import NodesApi

        return NodesApi(self)

    @property
    def oidc(self) -> "OidcApi[ModeT]":
        from swarmlet.api.client.resources.access import OidcApi

        return OidcApi(self)

    @property
    def policies(self) -> "PoliciesApi[ModeT]":
        from swarmlet.api.client.resources.policies import PoliciesApi

        return PoliciesApi(self)

    @property
    def secrets(self) -> "SecretsApi[ModeT]":
        from swarmlet.api.client.resources.secrets import SecretsApi

        return SecretsApi(self)

    @property
    def services(self) -> "ServicesApi[ModeT]":
        from swarmlet.api.client.resources.services import ServicesApi

        return ServicesApi(self)

    @property
    def stacks(self) -> "StacksApi[ModeT]":
        from swarmlet.api.client.resources.stacks import StacksApi

        return StacksApi(self)

    @property
    def tasks(self) -> "TasksApi[ModeT]":
        from swarmlet.api.client.resources.services import TasksApi

        return TasksApi(self)

    @property
    def voters(self) -> "VotersApi[ModeT]":
        from swarmlet.api.client.resources.cluster import VotersApi

        return VotersApi(self)
