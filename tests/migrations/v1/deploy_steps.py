"""The pure steps of a deploy. They run with the present code, and as a program with that of version 1."""

import json
import sys

from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.store.store import Store
from swarmlet.compose import ComposeInputs, ComposeSource, parse_stack
from swarmlet.features.secrets.changes import SecretWrites, encrypt_stack_files
from swarmlet.model.references import deduplicate_templates
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.stacks.commands import Release, build_deploy
from swarmlet.workloads.encryption.sources import describe_source, encrypt_source
from swarmlet.workloads.encryption.state_keys import current_state_key
from swarmlet.workloads.encryption.templates import encrypt_templates

NOW = 1_798_840_000.0
VARIABLES = {"POLICY": "on-failure", "PASSWORD": "sesame-123"}


def build_stack_deploy(state: ClusterState, vault: Vault, stack: str, compose: str, salt: str) -> Transaction:
    parsed = parse_stack(stack, ComposeInputs(sources=(ComposeSource("compose.yaml", compose),), variables=VARIABLES))
    key = current_state_key(state, vault)
    assert key is not None
    writes = SecretWrites(state, vault, NOW)
    spec = encrypt_templates(state, vault, key, encrypt_stack_files(state, writes, parsed.spec, {}))
    source = describe_source({"compose.yaml": compose}, VARIABLES, (), parsed.services.values())
    release = Release(author="ada", source=encrypt_source(state, vault, key, stack, source))
    return writes.merge_into(build_deploy(state, spec, NOW, salt=salt, release=release))


def deploy_into_snapshot(snapshot: bytes, data_keys: dict[str, str], files: dict[str, str]) -> bytes:
    store = Store.restore(snapshot)
    vault = Vault()
    for id_, key in data_keys.items():
        vault.add_data_key(id_, bytes.fromhex(key))  # type: ignore[arg-type]
    vault.is_ready = lambda _state: True  # type: ignore[method-assign,assignment]
    entries = ((stored.key, stored.value, stored.modified_revision) for stored in store.scan(""))
    state = ClusterState.from_entries(entries, store.revision)
    for stack, compose in files.items():
        transaction = deduplicate_templates(build_stack_deploy(state, vault, stack, compose, "old"), state)
        assert store.apply(store.applied_index + 1, Transaction((), transaction.operations)).succeeded
        state = state.after(transaction)
    return store.snapshot()


if __name__ == "__main__":
    sys.stdout.buffer.write(deploy_into_snapshot(sys.stdin.buffer.read(), *map(json.loads, sys.argv[1:])))
