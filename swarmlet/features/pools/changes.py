"""An operator's changes to node pools: checking them with the provider, previewing them, and their transactions."""

import json
import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import reduce
from random import Random

from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.features.machines.bootstrap.releases import get_releases
from swarmlet.features.machines.providers.interface import Provider, Server
from swarmlet.features.pools.calls import call_provider, decrypt_credentials
from swarmlet.model.frozen import encode
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.machines import (
    MACHINES,
    NODE_POOL_HISTORIES,
    NODE_POOLS,
    Machine,
    MachineOffer,
    MachineState,
    NodePool,
    ServerTag,
)
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, RevisionPrecondition, Transaction, Versioned, build_write
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.outcome import ReconcileInput

CHECK_TIMEOUT_S = 45.0
"""The limit for checking a pool with its provider. It is shorter than the timeout of a forwarded API request."""
POOLS_MAX = 32
OFFERS_MAX = 200


def find_pool(state: ClusterState, name: str) -> Versioned[NodePool]:
    """Return a stored pool. Raises `AdmissionError`."""
    if name not in state.node_pools:
        message = f"node pool {quote_for_message(name)} not found: see 'swarmlet machine pool ls'"
        raise AdmissionError(AdmissionRefusal("unknown-pool", NODE_POOLS + name, message, kind=RefusalKind.UNKNOWN))
    return state.node_pools[name]


def list_machines(state: ClusterState, pool: str) -> list[Versioned[Machine]]:
    """Return a pool's machines, oldest first."""
    return sorted(state.tables[MACHINES].by["pool"].get(pool, {}).values(), key=lambda stored: stored.created)


async def check_pool(
    inputs: ReconcileInput, vault: Vault, pool: NodePool, credentials: Mapping[str, str] | None
) -> tuple[NodePool, Mapping[str, str]]:
    """Validate a pool, and return it with its server sizes filled in, and its credentials. Raises `AdmissionError`.

    `credentials` is None to keep the stored credentials.

    If neither the credentials nor the settings change, the provider is not called, so that an operator can lower a cap
    while the provider is down.
    """
    state = inputs.state
    stored_pool = state.node_pools[pool.name].value if pool.name in state.node_pools else None
    is_same_provider = stored_pool is not None and stored_pool.provider is pool.provider
    _refuse_provider_change(state, pool)

    # A pool without machines may change its provider. The stored credentials are then not reused.
    if stored_pool and is_same_provider and credentials is None:
        credentials = decrypt_credentials(state, vault, stored_pool)
        if stored_pool.settings == pool.settings:
            offers = stored_pool.offers
        else:
            offers = await _fetch_offers(inputs, pool, credentials)
    else:
        credentials = credentials or {}
        offers = await _fetch_offers(inputs, pool, credentials)

    for offer in offers:
        if pool.max_hourly_cost is not None and offer.hourly_cost is None:
            raise _build_refusal(
                pool, f"the price of {offer.size} is unknown: add it to the settings, or drop the cost cap"
            )
    return pool.model_copy(update={"offers": offers}), credentials


def preview_pool(inputs: ReconcileInput, pool: NodePool) -> list[str]:
    """Return what the autoscaler would decide for a pool. This changes `inputs.state`, so pass a copy."""
    from swarmlet.features.pools.core import Autoscaler

    state = inputs.state
    state.put(pool.key, encode(pool.model_copy(update={"is_dry_run": True})), state.revision + 1)
    result = Autoscaler(state.server_tag, Random(0)).decide(inputs)  # nosec B311 # the IDs are not used
    return [decision.message for decision in result.decisions if decision.pool == pool.name]


def build_pool_update(state: ClusterState, vault: Vault, pool: NodePool, credentials: Mapping[str, str]) -> Transaction:
    """Return the transaction that saves a pool and thereby resets its recorded purchase failures.

    The transaction is empty if the pool is unchanged and has no failures.
    """
    before = state.node_pools.get(pool.name)
    history = state.tables[NODE_POOL_HISTORIES].objects.get(pool.name)
    if before is None and len(state.node_pools) >= POOLS_MAX:
        raise _build_refusal(pool, f"there are {POOLS_MAX} pools already: remove one with 'swarmlet machine pool rm'")
    # `check_pool` did this too, but a machine may have been bought while it waited for the provider.
    _refuse_provider_change(state, pool)

    # The history records failures of the whole pool, failures of single sizes, and tasks that a bought node rejected.
    has_failures = history and (history.value.failure or history.value.offer_failures or history.value.unsatisfied)
    is_same_except_credentials = before and before.value.model_copy(update={"credentials": None}) == pool
    if before and is_same_except_credentials and not has_failures:
        # If the stored credentials cannot be decrypted, the pool counts as changed, and saving replaces them.
        with suppress(SecretUndecryptable):
            if decrypt_credentials(state, vault, before.value) == credentials:
                return Transaction((), ())

    # The first pool creates the random tag by which providers identify this cluster's servers.
    steps = [] if state.server_tag else [build_write(ServerTag(value=secrets.token_hex(8)), None)]
    if credentials:
        data_key, encrypt = vault.prepare_encryption(state)
        pool = pool.model_copy(update={"credentials": encrypt(json.dumps(dict(credentials)).encode())})
        steps.append(data_key)
    reason = f"save node pool {pool.name} with {pool.min_count} to {pool.max_count} machines"
    pool_write = build_write(pool, before, reason).with_preconditions(_require_no_new_purchase(state, pool.name))
    return reduce(Transaction.merge, steps, pool_write)


def build_pool_removal(state: ClusterState, name: str, keeps_servers: bool) -> Transaction:
    """Return the transaction that starts a pool's removal, or that forgets it and its machines.

    Raises `AdmissionError`.
    """
    stored = find_pool(state, name)
    machines = list_machines(state, name)
    names = ", ".join(machine.value.name for machine in machines) or "no machine"
    if not keeps_servers:
        return stored.build_update(f"remove node pool {name}, which drains and deletes {names}", is_removed=True)
    steps = [machine.build_delete() for machine in machines]
    steps.append(Transaction((_require_no_new_purchase(state, name),), (Delete(NODE_POOL_HISTORIES + name),)))
    return reduce(Transaction.merge, steps, stored.build_delete(f"forget node pool {name}, and keep {names}"))


def list_pool_losses(state: ClusterState, name: str, keeps_servers: bool) -> list[Loss]:
    """Return what a pool's removal loses. That is no data, since a server with an only copy is never deleted."""
    losses = [Loss(kind=LossKind.SETTING, subject=name, text=f"Node pool {name} is removed with its credentials.")]
    if not keeps_servers:
        for machine in sorted(stored.value.name for stored in list_machines(state, name)):
            text = f"The server of {machine} is deleted once it is drained, and holds no only copy."
            losses.append(Loss(kind=LossKind.NODE, subject=machine, text=text))
    return losses


def _require_no_new_purchase(state: ClusterState, name: str) -> RevisionPrecondition:
    """Return a precondition that fails if the pool buys a machine meanwhile. Every purchase writes its history."""
    return RevisionPrecondition(NODE_POOL_HISTORIES + name, state.revision_of(NODE_POOL_HISTORIES + name))


def _refuse_provider_change(state: ClusterState, pool: NodePool) -> None:
    """Raise `AdmissionError` if the change would switch the provider of a pool that still has machines."""
    if list_machines(state, pool.name) and find_pool(state, pool.name).value.provider is not pool.provider:
        raise _build_refusal(
            pool, "it has machines at another provider: create a second pool, and then remove this one"
        )


async def _fetch_offers(
    inputs: ReconcileInput, pool: NodePool, credentials: Mapping[str, str]
) -> tuple[MachineOffer, ...]:
    """Check a pool's settings with its provider, and return the server sizes that it offers. Raises `AdmissionError`.

    The cluster must store a release for each offered architecture, and the provider must list the pool's running
    machines.
    """
    tag = inputs.state.server_tag
    running_machines = []
    for stored in list_machines(inputs.state, pool.name):
        machine = stored.value
        is_about_to_join = machine.state is MachineState.CREATED
        if is_about_to_join or inputs.observed.liveness(machine.node) is Liveness.ALIVE:
            running_machines.append(machine)

    def fetch(provider: Provider) -> tuple[list[MachineOffer], list[Server]]:
        offers = provider.list_offers()
        provider.check_settings(offers)
        # The first pool has no tag yet, and lists only to prove that it may.
        return offers, provider.list_servers(tag or "none")

    try:
        offers, servers = await call_provider(pool, credentials, fetch, CHECK_TIMEOUT_S)
    except SwarmletError as error:
        raise _build_refusal(pool, str(error)) from None
    if not 0 < len(offers) <= OFFERS_MAX:
        raise _build_refusal(
            pool, f"the provider has {len(offers)} offers: choose 1 to {OFFERS_MAX} sizes and locations"
        )

    release = get_releases(inputs.state).current
    offered_architectures = {normalize_architecture(offer.architecture) for offer in offers}
    supported_architectures = {architecture for _, architecture in release.targets} if release else set()
    unsupported_architectures = offered_architectures - supported_architectures
    if unsupported_architectures:
        raise _build_refusal(
            pool,
            f"the cluster stores no release for new {min(unsupported_architectures)} servers: pass one with --release",
        )

    # Refuse settings that point at another account or region. There, deleting one of the pool's servers would find
    # nothing and report success, while the server kept running.
    listed_machine_ids = {server.machine_id for server in servers}
    for machine in running_machines:
        if machine.id not in listed_machine_ids:
            problem = f"with these settings and credentials, the provider does not list {machine.name}: use a new pool"
            raise _build_refusal(pool, problem)
    return tuple(offers)


def _build_refusal(pool: NodePool, problem: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("invalid-pool", pool.key, f"node pool {pool.name} was not saved: {problem}"))
