"""Turning hosts into nodes: inspect all of them, show the plan, and run each host's missing steps.

A new cluster's CLI context is saved before its first host is changed. After an interruption, that context tells the
next run that the cluster on this host is its own, and not somebody else's.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.relay import render_sudoers_rule
from swarmlet.api.schema.nodes import NodeView
from swarmlet.cli.options import CONTEXT, DRY_RUN, confirm
from swarmlet.cli.output import (
    ProgressPrinter,
    format_count,
    heartbeat,
    is_machine_readable,
    print_result,
    print_text,
    print_warnings,
)
from swarmlet.cli.waiting import STALL_TIMEOUT_S, poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.client.contexts import (
    LOCAL,
    SavedContext,
    check_context_name,
    edit_contexts,
    read_contexts,
    select_context,
)
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.machines.commands.provisioning.logins import Logins, format_api_address, run_on_all
from swarmlet.features.machines.commands.provisioning.preflight import examine_host, probe_hosts
from swarmlet.features.machines.commands.provisioning.readiness import check_readiness
from swarmlet.features.machines.commands.provisioning.releases import publish_release, select_release
from swarmlet.features.machines.commands.provisioning.restored_stacks import wait_until_restored
from swarmlet.features.machines.endpoints import GET_RELEASES
from swarmlet.features.machines.release import Release
from swarmlet.features.machines.ssh import steps
from swarmlet.features.machines.ssh.connection import HostConnection, HostFailed
from swarmlet.features.machines.ssh.declaration import Declaration, DeclaredHost
from swarmlet.features.machines.ssh.facts import HostFacts, parse_ip, parse_port
from swarmlet.features.machines.ssh.planning import (
    HostPlan,
    Member,
    SetupInputs,
    Step,
    fit_release,
    list_peers,
    plan_hosts,
)
from swarmlet.features.machines.ssh.reach import Peer, Reach
from swarmlet.features.nodes.endpoints import CHANGE_NODE, CREATE_JOIN_TOKEN, REVOKE_JOIN_TOKEN
from swarmlet.features.nodes.schema.cluster import NodeChange
from swarmlet.features.nodes.schema.identity import JoinTokenRequest
from swarmlet.model.backups import RepositoryAccess
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import describe_peer_ports
from swarmlet.model.releases.archives import StoredRelease
from swarmlet.model.warnings import WarningKind
from swarmlet.node.config.cluster_keys import format_set_command, parse_cluster_overrides, select_host_overrides

DEFAULT_CONTEXT = "default"
TOKEN_TTL_S = 300.0
"""The lifetime of a host's join token. It matters only if the command is killed before it can revoke the token."""


class SetupOptions(NamedTuple):
    """The options of `machine init`, `add` and `restore`."""

    release_file: Path | None = None
    password_file: Path | None = None
    yes: bool = False
    creates_cluster: bool = False
    settings: Sequence[str] = ()
    """`KEY=VALUE` texts for the configuration files of new nodes, and for the settings of a new cluster."""
    repository: RepositoryAccess | None = None
    """The backups from which the new cluster is restored."""
    state_id: str = ""
    """The repository's saved state to restore. Empty selects the newest."""


class _Host(NamedTuple):
    """A host with its SSH connection, its inspected state and its planned steps."""

    connection: HostConnection
    facts: HostFacts
    plan: HostPlan


class _Cluster(NamedTuple):
    """The cluster that the hosts join, and how the CLI reaches it."""

    client: ApiClient
    context: str | None
    """The name of the user's CLI context. None unless all of its addresses are `ssh://` addresses."""
    saved_addresses: tuple[str, ...]
    """The addresses that the context had when the command started."""


def set_up_hosts(declaration: Declaration, options: SetupOptions) -> None:
    """Make the declared hosts nodes of the selected cluster or of a new one, and print the result."""
    with Logins(options.password_file) as logins:
        connections = logins.open([host.ssh for host in declaration.hosts])
        cluster = _select_new_cluster(declaration.hosts[0].ssh) if options.creates_cluster else _select_cluster()
        with heartbeat("inspecting the hosts"):
            facts, nodes = _inspect(connections, cluster, options)

        # Plan each host's steps, and choose the release to install. Nothing is changed yet.
        inputs = SetupInputs(
            members=[_describe_member(node) for node in nodes],
            network=declaration.network,
            creates_cluster=options.creates_cluster,
            restores_cluster=options.repository is not None,
            is_founder_known=bool(cluster.saved_addresses),
            has_ssh_context=cluster.context is not None,
        )
        with heartbeat("testing the connections between the hosts"):
            plans, reach = _plan_with_probes(
                list(zip(declaration.hosts, facts, strict=True)), inputs, connections, cluster
            )

        cluster_release = cluster.client.call(GET_RELEASES).current if nodes else None
        with heartbeat("preparing the release"):
            release, uploads_release = _choose_release(cluster.client, cluster_release, plans, facts[0], options)
        if release is not None:
            plans = [
                fit_release(plan, host_facts, release.id, release.targets)
                for plan, host_facts in zip(plans, facts, strict=True)
            ]
        hosts = list(map(_Host, connections, facts, plans))

        if not is_machine_readable():
            print_text("\n".join(_describe_plan(hosts, reach, release, options)))
        if DRY_RUN.get():
            print_result(plans, "dry run: nothing was changed")
            return

        # Carry out the plan, and test the result.
        changed_host_count = sum(bool(plan.steps) for plan in plans)
        if changed_host_count:
            question = f"Change {format_count(changed_host_count, 'host')}?"
            confirm(question, options.yes, in_cluster=not options.creates_cluster)
        with heartbeat("setting up the hosts"):
            _Setup(cluster, release, uploads_release, options).run(hosts)
        with heartbeat("testing the hosts"):
            untested = check_readiness(cluster.client, {plan.name for plan in plans})
        restore_report = wait_until_restored(cluster.client) if options.repository else []

    for name, reason in untested.items():
        print_warnings(WarningKind.UNTESTED_MACHINE.describe(f"{name} was not tested with a container: {reason}"))
    summary = f"{format_count(len(plans) - len(untested), 'machine')} ready"
    if untested:
        summary += f", {len(untested)} set up but not tested"
    if not changed_host_count and not uploads_release:
        summary += "; nothing was changed"
    for line in restore_report:
        summary += f"\n{line}"
    if options.creates_cluster:
        summary += f"\ncontext {cluster.context} is in use"
    print_result(plans, summary)


def _plan_with_probes(
    hosts: Sequence[tuple[DeclaredHost, HostFacts]],
    inputs: SetupInputs,
    connections: Sequence[HostConnection],
    cluster: _Cluster,
) -> tuple[list[HostPlan], Reach]:
    """Plan the hosts, test their connectivity, and return the final plans with the test results.

    A draft plan rejects unsuitable hosts and yields the addresses to test. The final plan uses the results.
    """
    drafts = plan_hosts(hosts, inputs)
    drafts_with_facts = [(draft, facts) for draft, (_, facts) in zip(drafts, hosts, strict=True)]
    peers = list_peers(drafts_with_facts, inputs.members)
    logins = {draft.name: connection for draft, connection in zip(drafts, connections, strict=True)}

    probe_results = probe_hosts(cluster.client, peers, logins)
    founder = "" if inputs.members else drafts[0].name  # the first host of a cluster that does not exist yet
    reach = Reach(probe_results, founder=founder)
    return plan_hosts(hosts, inputs._replace(reach=reach)), reach


class _Setup:
    """The execution of a confirmed plan."""

    def __init__(
        self, cluster: _Cluster, release: Release | None, uploads_release: bool, options: SetupOptions
    ) -> None:
        self._options = options
        self._cluster = cluster
        self._client = cluster.client
        self._release = release
        self._uploads_release = uploads_release
        self._progress = ProgressPrinter()
        self._output_lock = threading.Lock()
        self._api_lock = threading.Lock()
        """Serializes API calls, since sshd allows only ten sessions on a connection."""

    def run(self, hosts: Sequence[_Host]) -> None:
        """Set up all hosts. For a new cluster, the first host is finished before the others join it in parallel."""
        if self._options.creates_cluster:
            # Install on all hosts in parallel, and then let the first host create the cluster.
            joining_hosts = hosts[1:]
            remaining_steps = set(Step) - {Step.INSTALL}
            self._save_address(hosts[0].plan.ssh)
            run_on_all(partial(self._run_steps, selected_steps={Step.INSTALL}), hosts)
            self._set_up_host(hosts[0], selected_steps=remaining_steps)
            with edit_contexts() as saved:
                saved.current = self._cluster.context or LOCAL
        else:
            joining_hosts = hosts
            remaining_steps = set(Step)
        if self._release is not None and self._uploads_release:
            self._progress.update("storing the release in the cluster")
            if self._options.creates_cluster:
                # The first host has the archive already, so it need not cross the user's uplink a second time.
                steps.hand_over_archive(hosts[0].connection)
            publish_release(self._client, self._release)
        run_on_all(partial(self._set_up_host, selected_steps=remaining_steps), joining_hosts)

    def _set_up_host(self, host: _Host, selected_steps: set[Step]) -> None:
        """Run a host's steps, and wait until it is a member."""
        self._run_steps(host, selected_steps)
        self._finish(host.plan, host.facts.port)

    def _run_steps(self, host: _Host, selected_steps: set[Step]) -> None:
        """Run those of a host's planned steps that are in `selected_steps`."""
        connection, facts, plan = host
        report = partial(self._report, plan)
        node_options = steps.list_node_options(plan, facts, select_host_overrides(self._options.settings))
        for step in plan.steps:
            if step not in selected_steps:
                continue
            match step:
                case Step.INSTALL:
                    assert self._release is not None
                    report("uploading the release")
                    is_founder = Step.CREATE in plan.steps or Step.RESTORE in plan.steps
                    keeps_archive = is_founder and self._uploads_release
                    steps.install_release(connection, self._release, report, keeps_archive=keeps_archive)
                case Step.ALLOW_API:
                    report("adding the sudo rule")
                    steps.add_sudo_rule(connection, render_sudoers_rule(connection.user_id))
                case Step.CREATE:
                    report("creating the cluster")
                    cluster_settings = parse_cluster_overrides(self._options.settings).items()
                    steps.create_cluster(
                        connection, [*node_options, *(f"--set={key}={text}" for key, text in cluster_settings)]
                    )
                case Step.RESTORE:
                    assert self._options.repository is not None
                    report("restoring the cluster")
                    state = f"--state={self._options.state_id}"
                    steps.restore_cluster(connection, [*node_options, state], self._options.repository, report)
                case Step.JOIN:
                    report("joining the cluster")
                    self._join(host, node_options)
                case Step.START:
                    report("starting the agent")
                    steps.start_agent(connection, report)

    def _join(self, host: _Host, node_options: Sequence[str]) -> None:
        """Join a host with a new single-use token, and revoke the token if it may be unused."""
        with self._api_lock:
            token = self._client.call(
                CREATE_JOIN_TOKEN, body=JoinTokenRequest(role=host.plan.role, ttl_s=TOKEN_TTL_S, uses=1)
            )
        is_spent = False
        try:
            steps.join_cluster(host.connection, node_options, token.token, token.addresses)
            # A host that an earlier run has already registered joins without consuming the token.
            is_spent = not host.facts.node_id
        finally:
            if not is_spent:
                with self._api_lock, suppress(SwarmletError):  # the token expires soon in any case
                    self._client.call(REVOKE_JOIN_TOKEN, token.id)

    def _finish(self, plan: HostPlan, port: int) -> None:
        """Wait until a host's node is up, record its destination, and add it to the context."""
        if plan.steps:
            progress = ProgressPrinter()
            listings = poll_until_timeout(self._list_nodes, timeout_s=None, progress=progress, stall_s=STALL_TIMEOUT_S)
            for nodes in listings:
                state = next(((node.status, node.liveness) for node in nodes if node.name == plan.name), None)
                progress.measure(state)  # each new state restarts the stall timeout
                if state == ("up", "alive"):
                    break
            else:
                problem = f"it has joined, but the cluster does not hear from it at {plan.address}"
                remedy = f"allow {describe_peer_ports(port)} between the hosts, and see 'journalctl -u swarmlet' there"
                raise HostFailed(plan.ssh, f"{problem}: {remedy}")
        if Step.RECORD in plan.steps:
            with self._api_lock:
                self._client.call(CHANGE_NODE, plan.name, body=NodeChange(ssh=plan.ssh))
        if plan.role is NodeRole.VOTER:
            self._save_address(plan.ssh)
        if plan.steps:
            self._report(plan, "is a member")

    def _list_nodes(self) -> Sequence[NodeView]:
        with self._api_lock:
            return self._client.latest.call(LIST_NODES)

    def _save_address(self, destination: str) -> None:
        """Add a voter to the context, so that commands can fail over to it."""
        name = self._cluster.context
        address = format_api_address(destination)
        if name is not None and address not in self._cluster.saved_addresses:
            with edit_contexts() as saved:
                context = saved.contexts.setdefault(name, SavedContext(addresses=()))
                context.addresses = tuple(dict.fromkeys((*context.addresses, address)))

    def _report(self, plan: HostPlan, line: str) -> None:
        """Print a progress line about one host. Several threads call this."""
        with self._output_lock:
            self._progress.update(f"{plan.name}: {line}")


def _select_cluster() -> _Cluster:
    """Return the existing cluster that the user's context or environment selects."""
    client = ApiClient.from_environment(CONTEXT.get(), while_waiting=heartbeat)
    name = select_context(CONTEXT.get())
    is_ssh = all(address.ssh for address in client.addresses)
    ssh_context = name if is_ssh else None  # voters' `ssh://` addresses are added only to a context of such addresses
    return _Cluster(client, ssh_context, tuple(address.text for address in client.addresses))


def _select_new_cluster(destination: str) -> _Cluster:
    """Return the cluster to create on `destination`, with the context that an earlier run saved or a new one."""
    address = format_api_address(destination)
    contexts = read_contexts().contexts
    saved_names = (name for name, context in contexts.items() if address in context.addresses)
    name = CONTEXT.get() or next(saved_names, DEFAULT_CONTEXT)
    # A context that already names this host is from an earlier run, which is resumed. Any other must not be reused.
    if name in contexts and address in contexts[name].addresses:
        return _Cluster(ApiClient.from_context(name, contexts[name]), name, contexts[name].addresses)
    if name == LOCAL or name in contexts:
        raise ActionFailed(
            "ContextExists",
            f"context {name!r} is for another cluster: extend that with 'swarmlet machine add', name a new one with "
            f"--context, or run 'swarmlet context rm {name}'",
        )
    check_context_name(name)
    return _Cluster(ApiClient(address), name, ())


def _inspect(
    connections: Sequence[HostConnection], cluster: _Cluster, options: SetupOptions
) -> tuple[list[HostFacts], Sequence[NodeView]]:
    """Return the hosts' facts, and the cluster's nodes if it is running."""
    examine = partial(examine_host, settings=options.settings)
    if not options.creates_cluster:
        nodes = cluster.client.latest.call(LIST_NODES)
        leader_address = next((node.address for node in nodes if node.role == "leader"), "")
        return run_on_all(partial(examine, voter=leader_address), connections), nodes

    facts = run_on_all(examine, connections)
    first_host = facts[0]
    # A context gets its second address only when another voter has joined, so its cluster certainly exists by then.
    context_has_several_voters = len(cluster.saved_addresses) > 1
    if context_has_several_voters and not first_host.has_certificate:
        # The host is not a member of that cluster, so continuing would create a second one under the same context.
        remedy = "use 'swarmlet machine add', or name a new cluster with --context"
        raise HostFailed(connections[0].destination, f"context {cluster.context!r} has other nodes: {remedy}")
    # If an earlier run has already started the cluster, list its nodes.
    if context_has_several_voters or (cluster.saved_addresses and first_host.is_running):
        # Polling retries until the cluster responds. Only its first response is needed.
        listings = poll_until_timeout(partial(cluster.client.latest.call, LIST_NODES), None, ProgressPrinter())
        return facts, next(listings)
    return facts, ()


def _choose_release(
    client: ApiClient,
    current: StoredRelease | None,
    plans: Sequence[HostPlan],
    first_host_facts: HostFacts,
    options: SetupOptions,
) -> tuple[Release | None, bool]:
    """Return the release archive that the setup needs, if any, and whether to upload it to the cluster."""
    is_first_release = options.creates_cluster and current is None
    targets = {plan.target for plan in plans if is_first_release or Step.INSTALL in plan.steps}
    if not targets:
        return None, False

    release = select_release(client, current, targets, options.release_file)
    if current is not None:
        # The cluster has this release already. Replace its archive only with one that supports more platforms.
        adds_targets = set(release.targets) > set(current.targets)
        return release, adds_targets
    # A new cluster stores the archive only if its first host really runs that release.
    first_host_will_run_it = Step.INSTALL in plans[0].steps or first_host_facts.release_id == release.id
    return release, is_first_release and first_host_will_run_it


def _describe_member(node: NodeView) -> Member:
    """Convert a node from the API into the planner's description of an existing member."""
    addresses = []
    for text in (node.address, *node.other_addresses):
        if address := parse_ip(text):
            addresses.append(address)
    peer = None
    if node.liveness == "alive" and addresses:
        peer = Peer(node.name, tuple(addresses), parse_port(node.address), is_new=False)
    role = NodeRole(node.node_role or NodeRole.NODE)
    return Member(node.id, node.name, parse_ip(node.address), role, node.ssh, peer, node.is_outbound_only)


def _describe_plan(
    hosts: Sequence[_Host], reach: Reach, release: Release | None, options: SetupOptions
) -> Iterator[str]:
    """Yield the lines that show the user each host's role, address and steps, followed by general notes."""
    for _, facts, plan in hosts:
        role = "voter" if plan.role is NodeRole.VOTER else "worker"
        yield f"{plan.ssh}: {role} {plan.name} at {plan.address}: {', '.join(plan.steps) or 'up to date'}"
        if reach.is_outbound_only(plan.name):
            yield f"  {reach.describe_silence(plan.name)}, so it works over connections that it opens"
            yield f"  to make it a voter, open or forward these ports, and run 'swarmlet machine promote {plan.name}'"
        elif plan.address == str(facts.nat_address):
            yield f"  {plan.address} is on none of its interfaces: it advertises that address, as behind 1:1 NAT"
        for collision in facts.collisions:
            yield f"  {collision.message}"
        if select_host_overrides(options.settings) and facts.is_configured:
            yield "  it keeps its /etc/swarmlet/node.toml: --set applies only to new nodes"

    first_plan = hosts[0].plan
    cluster_overrides = parse_cluster_overrides(options.settings)
    if cluster_overrides and Step.CREATE not in first_plan.steps:
        yield f"the cluster exists and keeps its settings; to change them: {format_set_command(cluster_overrides)}"
    if options.repository and Step.RESTORE not in first_plan.steps:
        yield f"{first_plan.name} has a cluster already, so this run restores nothing"
    if release and any(Step.INSTALL in host.plan.steps for host in hosts):
        yield f"install: release {release.id}, and on supported systems Podman and other packages from the mirror"
    if any(Step.ALLOW_API in host.plan.steps for host in hosts):
        yield f"{Step.ALLOW_API}: the user can administer the cluster without the sudo password, like root"
