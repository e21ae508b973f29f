"""Decrypts the encrypted strings ("texts") that a node needs: in its tasks' probes and options, and in ingress rules.

- A voter decrypts the strings itself. A worker asks a voter, which checks the request against the committed state.
- A worker gets a task's strings only if it runs that task, and ingress strings only if `ingress.nodes` allows it.
- A worker caches the results on disk, so that it can probe and serve after a reboot even if no voter is reachable.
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
        """The names of the nodes that serve ingress. Empty means all nodes."""
        self._voter_rpc = calls
        self._vault = vault
        self._cache = cache
        self._plaintext_by_ciphertext = {
            ciphertext: plaintext.decode() for ciphertext, plaintext in cache.entries.items()
        }
        calls.serve(TEXTS_RPC, self._respond)

    def find(self, ciphertext: str) -> str | None:
        """Return the plaintext from the cache or the local vault, or None if a voter must be asked."""
        return self._plaintext_by_ciphertext.get(ciphertext) or decrypt_text(
            self._voter_rpc.state, self._vault, ciphertext
        )

    async def fetch(self, ciphertexts: Collection[str]) -> None:
        """Have a voter decrypt the strings that `find` cannot. Raises `KeysRefused` unless all are returned."""
        missing = {ciphertext for ciphertext in ciphertexts if self.find(ciphertext) is None}
        while missing:
            decrypted = await self._voter_rpc.call_any_voter(TEXTS_RPC, _select_batch(missing))
            if missing.isdisjoint(decrypted):
                raise KeysRefused("the voter did not decrypt them")
            missing -= decrypted.keys()

            # Forget the texts that are no longer in use, in memory and on disk. Those of ingress rules are kept whether
            # or not this node serves ingress.
            needed = self._list_allowed_ciphertexts(self._voter_rpc.node_id, serves_ingress=True) | decrypted.keys()
            self._plaintext_by_ciphertext = {
                ciphertext: value
                for ciphertext, value in (self._plaintext_by_ciphertext | decrypted).items()
                if ciphertext in needed
            }
            new_entries = {ciphertext: value.encode() for ciphertext, value in decrypted.items()}
            # The callback returns the entries to keep, which are those that are still in memory.
            await self._cache.update(new_entries, lambda: self._plaintext_by_ciphertext)

    def _respond(self, node: NodeId, ciphertexts: list[str]) -> dict[str, str]:
        """Decrypt the requested strings that the calling node may read. Raises `KeysRefused` if there are none."""
        identity = self._voter_rpc.state.identities.get(node)
        if identity is None or identity.value.is_removed:
            raise KeysRefused("this node is not a cluster member")
        all_nodes_serve_ingress = not self.ingress_nodes
        serves_ingress = all_nodes_serve_ingress or identity.value.name in self.ingress_nodes
        allowed = self._list_allowed_ciphertexts(node, serves_ingress=serves_ingress).intersection(ciphertexts)
        if not allowed:
            raise KeysRefused("neither its tasks nor the ingress on this node use them")

        plaintexts = {}
        for ciphertext in allowed:
            plaintext = self.find(ciphertext)
            if plaintext is not None:
                plaintexts[ciphertext] = plaintext
        return plaintexts

    def _list_allowed_ciphertexts(self, node: NodeId, *, serves_ingress: bool) -> set[str]:
        """Return the encrypted strings of a node's tasks and, if the node serves ingress, of all ingress rules."""
        state = self._voter_rpc.state
        specs: list[object] = []
        container_texts: set[str] = set()
        for task in state.tasks_on(node):
            specs += [task.template.health_check, task.template.readiness]
            container_texts |= list_container_texts(task.template)
            if task.service in state.services:
                specs.append(state.services[task.service].value.spec.autoscale)
        if serves_ingress:
            specs += [(stored.value.spec.ingress, stored.value.spec.middlewares) for stored in state.services.values()]
        return list_encrypted_texts(tuple(specs)) | container_texts


def _select_batch(ciphertexts: Collection[str]) -> list[str]:
    """Return the strings for one request, stopping once their total length reaches `BATCH_CHARACTERS_MAX`."""
    batch = []
    length = 0
    for ciphertext in ciphertexts:
        batch.append(ciphertext)
        length += len(ciphertext)
        if length >= BATCH_CHARACTERS_MAX:
            break
    return batch
