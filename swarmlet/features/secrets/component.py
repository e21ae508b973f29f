"""Secrets: key management on the leader, and the calls by which workers get keys from voters."""

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.cluster.pki.key_cache import KeyCache
from swarmlet.features.secrets.calls import TaskKeyProvider, VoterKeyRpc
from swarmlet.features.secrets.controller import SecretController
from swarmlet.features.secrets.delivery import SecretDelivery
from swarmlet.features.secrets.template_delivery import DecryptedTemplateCache
from swarmlet.features.secrets.texts import TextDecryptor
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.model.objects import Task
from swarmlet.node.config import Config
from swarmlet.node.runtime.secret_files import SecretFiles, secrets_tmpfs_dir
from swarmlet.node.tasks.private_values import redact_message


class SecretsComponent(AgentComponent):
    """Keeps stored secrets encrypted, and gives each node the keys for its own tasks."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        self.voter_calls = VoterKeyRpc(
            cluster.consensus, cluster.membership, cluster.network, cluster.vault, agent.audit
        )
        task_key_cache = KeyCache(cluster.data.path / "task-keys.cache", cluster.key)
        self.keys = TaskKeyProvider(self.voter_calls, cluster.vault, task_key_cache)
        text_cache = KeyCache(cluster.data.path / "texts.cache", cluster.key)
        self.texts = TextDecryptor(self.voter_calls, cluster.vault, text_cache)
        self._controller = SecretController(cluster.consensus, cluster.vault)

        runs_plain_processes = cluster.config.runtime.kind != "podman"
        files = SecretFiles(secrets_tmpfs_dir(cluster.node_id, runs_plain_processes), runs_plain_processes)
        self.delivery = SecretDelivery(files, agent.get(BundleCache), lambda: cluster.state, self.keys.value_keys)
        self.templates = DecryptedTemplateCache(self.keys.decrypt_field, self.texts)

    def redact(self, text: str, task: Task) -> str:
        """Remove a task's private values from text that it or the engine has written."""
        return redact_message(text, task, self.templates.cached_template(task), self.delivery.plaintext_secrets(task))

    @override
    def configure(self, config: Config) -> None:
        self.texts.ingress_nodes = config.ingress.nodes

    @override
    def loops(self) -> list[Loop]:
        return [self._controller.share_data_keys]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self._controller.build_duty()]

    @override
    def problems(self) -> list[str]:
        return self._controller.problems()
