"""Gives a node the plaintext of the encrypted texts that it needs: its tasks' probes and options, and ingress rules.

- A voter decrypts them itself. A worker asks a voter, which decides by the committed state.
- A worker gets a task's texts only if it runs that task, and those of rules only if `ingress.nodes` allows it.
- It keeps them on disk, since it must probe and serve after a boot at which no voter is reachable.
"""

from collections.abc import Collection, Sequence

from swarmlet.cluster.pki.key_cache import KeyCache
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.transport import Rpc, TrustLevel
from swarmlet.features.secrets.calls import CALL_TIMEOUT_S, KeyRequest, KeysRefused, VoterKeyRpc
from swarmlet.model.encrypted_fields import list_container_texts, list_encrypted_texts
from swarmlet.model.ids import NodeId
from swarmlet.workloads.encryption.templates import decrypt_text

TEXTS_RPC = Rpc("secrets.texts", KeyRequest[list[str]], dict[str, str], TrustLevel.MEMBER, CALL_TIMEOUT_S)
BATCH_CHARACTERS_MAX = 1 << 20


class TextDecryptor:
    """The client and server of the RPC that decrypts texts for workers."""

    def __init__(self, calls: VoterKeyRpc, vault: Vault, cache: KeyCache) -> None:
        self.ingress_nodes: Sequence[str] = ()
        self._calls = calls
        self._vault = vault
        self._cache = cache
        self._fetched = {text: plaintext.decode() for text, plaintext in cache.entries.items()}
        calls.serve(TEXTS_RPC, self._respond)

    def find(self, text: str) -> str | None:
        """Return the plaintext of an encrypted text, if this node has it without asking."""
        return self._fetched.get(text) or decrypt_text(self._calls.state, self._vault, text)

    async def fetch(self, texts: Collection[str]) -> None:
        """Get the texts that `find` lacks from a voter. Raises `KeysRefused` unless it returns all of them."""
        missing = {text for text in texts if self.find(text) is None}
        while missing:
            granted = await self._calls.call_any_voter(TEXTS_RPC, _select_batch(missing))
            if missing.isdisjoint(granted):
                raise KeysRefused("the voter did not decrypt them")
            missing -= granted.keys()

            # Forget the texts that are no longer in use, in memory and on disk.
            needed = self._list_allowed(self._calls.node_id, serves_ingress=True) | granted.keys()
            self._fetched = {text: value for text, value in (self._fetched | granted).items() if text in needed}
            await self._cache.update({text: value.encode() for text, value in granted.items()}, lambda: self._fetched)

    def _respond(self, node: NodeId, texts: list[str]) -> dict[str, str]:
        identity = self._calls.state.identities.get(node)
        if identity is None or identity.value.is_removed:
            raise KeysRefused("this node is not a cluster member")
        serves_ingress = not self.ingress_nodes or identity.value.name in self.ingress_nodes
        allowed = self._list_allowed(node, serves_ingress=serves_ingress).intersection(texts)
        if not allowed:
            raise KeysRefused("neither its tasks nor the ingress on this node use them")

        plaintexts = {}
        for text in allowed:
            plaintext = self.find(text)
            if plaintext is not None:
                plaintexts[text] = plaintext
        return plaintexts

    def _list_allowed(self, node: NodeId, *, serves_ingress: bool) -> set[str]:
        state = self._calls.state
        parts: list[object] = []
        container_texts: set[str] = set()
        for task in state.tasks_on(node):
            parts += [task.template.health_check, task.template.readiness]
            container_texts |= list_container_texts(task.template)
            if task.service in state.services:
                parts.append(state.services[task.service].value.spec.autoscale)
        if serves_ingress:
            parts += [(stored.value.spec.ingress, stored.value.spec.middlewares) for stored in state.services.values()]
        return list_encrypted_texts(tuple(parts)) | container_texts


def _select_batch(texts: Collection[str]) -> list[str]:
    batch = []
    length = 0
    for text in texts:
        batch.append(text)
        length += len(text)
        if length >= BATCH_CHARACTERS_MAX:
            break
    return batch
