"""A node's control loop for one floating IP: it requests the lease while the node is healthy, and binds the IP.

- A healthy holder keeps the IP. No node preempts it, since each move breaks connections.
- A holder that becomes unhealthy or stops unbinds the IP, then releases the lease.
- Safety does not depend on this loop's timing, because the kernel enforces lease expiry (`fence`).
"""

import asyncio
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import structlog

from swarmlet._util.waiting import wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import FloatingIpStatus, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.network.floating_ips.binding import CannotHoldFloatingIp, FloatingIpBinding
from swarmlet.network.floating_ips.lease import LEASE_S, RENEW_S, LeaseClient
from swarmlet.network.floating_ips.rpc import FloatingIpLeaseRpc
from swarmlet.node.runtime.lease_files import boot_clock_s

RETRY_S = 1.0
"""How long an unhealthy node pauses, which lets a healthy node take the IP."""
TAKEOVER_S = 2 * RENEW_S
"""How long a stopping agent stays up after releasing the IP, so that another node can acquire it.

This node may be the Raft leader, and a newly elected leader would have to wait a full lease before granting the IP.
"""
STOP_WITHIN_S = 2.0
# The IP is announced by ARP or NDP after each of the first lease grants, and then periodically, because announcements
# get lost and routers forget them (metallb/metallb#259).
INITIAL_ANNOUNCEMENTS = 5
GRANTS_PER_ANNOUNCEMENT = 20
PROBLEM_CHARS_MAX = 200
DRAINED = "the node is drained"
REBOOTING = "the node is about to reboot"
NO_INGRESS = "the node serves no ingress"

log = structlog.get_logger()


def floating_ip_ineligibility_reason(address: str, node: NodeId, state: ClusterState, observed: ObservedState) -> str:
    """Return why the cluster state forbids this node to hold the floating IP, or an empty string."""
    if node not in state.nodes:
        return "the node has not joined a cluster yet"
    for other in observed.nodes.values():
        if other.address.host == address and other.id in state.nodes:
            return f"it is the address of {other.name}: choose an unused address"
    if state.nodes[node].value.reboot_step.refuses_tasks and observed.list_floating_ip_standbys(address, node):
        return REBOOTING
    return DRAINED if state.nodes[node].value.drain else ""


class FloatingIpController:
    """Controller that acquires, renews and releases one floating IP on this node."""

    def __init__(
        self,
        address: str,
        binding: FloatingIpBinding,
        calls: FloatingIpLeaseRpc,
        why_unhealthy: Callable[[str], str],
        publish: Callable[[str, FloatingIpStatus], None],
    ) -> None:
        """Create the controller. Both callbacks take the floating IP.

        `why_unhealthy` returns why this node must not hold the IP, or "". `publish` receives each new status.
        """
        self._address = address
        self._binding = binding
        self._lease_rpc = calls
        self._why_unhealthy = why_unhealthy
        self._publish = publish
        self._lease = LeaseClient(address, secrets.token_hex(8))
        self._thread = ThreadPoolExecutor(1, "vip")
        """A dedicated thread, so that a renewal never queues behind slow disk I/O."""
        self._needs_unbind = True
        """Whether the IP or its firewall rules may be on this host. At first, a previous agent may have left them."""
        self._grant_count = 0
        """The number of grants since this node acquired the IP."""
        self._status: FloatingIpStatus | None = None
        self._stop = asyncio.Event()
        self._stopped = asyncio.Event()

    async def run(self) -> None:
        """Compete for the lease and renew it until `stop` is called."""
        while not self._stop.is_set():
            try:
                await self._request_lease()
                pause_s = self._lease.next_request_at - boot_clock_s()
            except (SwarmletError, OSError) as error:
                await self._release(str(error))
                pause_s = RETRY_S
            except Exception:
                await self._release("internal error")  # nothing renews the lease until this loop is restarted
                raise
            await wait_for_event(self._stop, pause_s)

        was_holder = self._lease.holds_lease(boot_clock_s())
        await self._release("the agent is stopping")
        if was_holder:
            await asyncio.sleep(TAKEOVER_S)  # this node may be the leader that must grant the IP to another
        self._thread.shutdown(wait=False)
        self._stopped.set()

    async def stop(self) -> None:
        """Release the floating IP so that another node can take it."""
        self._stop.set()
        await wait_for_event(self._stopped, STOP_WITHIN_S)

    def problems(self) -> list[str]:
        """Return why this node cannot hold the floating IP, unless that is intended."""
        if self._status is None or self._status.problem in ("", DRAINED, REBOOTING, NO_INGRESS):
            return []
        return [f"this node can't hold the floating IP {self._address}: {self._status.problem}"]

    async def _request_lease(self) -> None:
        """Send one lease request to the leader, and bind the IP if it is granted. Raises if this node is unfit."""
        if not self._lease.holds_lease(boot_clock_s()):
            await self._unbind()
        if problem := self._why_unhealthy(self._address):
            raise CannotHoldFloatingIp(problem)
        await self._in_thread(self._binding.check)

        # The kernel blocks the IP when its timer expires. The timer starts before the request is sent, so it expires no
        # later than the lease even if the agent freezes in between.
        request = self._lease.next_request(boot_clock_s())
        if request.wants_grant:
            self._needs_unbind = True
            await self._in_thread(lambda: self._binding.start_timer(LEASE_S))
        # The leader responds with how long to wait, or with 0 if it accepts. None means that no leader has responded.
        wait_s = await self._lease_rpc.request_lease(request)
        is_granted = wait_s is not None and self._lease.handle_response(request, wait_s, boot_clock_s())
        if is_granted:
            await self._in_thread(self._bind)

        is_held = self._lease.holds_lease(boot_clock_s())
        has_leader_responded = wait_s is not None
        problem = "" if has_leader_responded or is_held else "no leader is reachable"
        self._publish_status(FloatingIpStatus(is_held=is_held, problem=problem))

    def _bind(self) -> None:
        """Assign the IP to this host after a grant, and announce it to the network if that is due. Blocks."""
        self._binding.bind()
        self._grant_count += 1
        is_due = self._grant_count <= INITIAL_ANNOUNCEMENTS or self._grant_count % GRANTS_PER_ANNOUNCEMENT == 0
        if is_due and self._lease.holds_lease(boot_clock_s()):
            try:
                self._binding.announce()
            except OSError as error:  # such as a full send queue, which is no reason to give up the IP
                log.warning("floating_ip_not_announced", address=self._address, problem=str(error))

    async def _unbind(self) -> None:
        if self._needs_unbind:
            await self._in_thread(self._binding.unbind)
            self._needs_unbind = False
            self._grant_count = 0

    async def _release(self, reason: str) -> None:
        """Publish why this node does not hold the IP, unbind the IP, and then give the lease back."""
        self._publish_status(FloatingIpStatus(problem=reason[:PROBLEM_CHARS_MAX]))
        with suppress(SwarmletError, OSError):  # after a failure, the lease expires by itself
            await self._unbind()
            if self._lease.holds_lease(boot_clock_s()):
                await self._lease_rpc.request_lease(self._lease.release())

    async def _in_thread(self, step: Callable[[], None]) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, step)

    def _publish_status(self, status: FloatingIpStatus) -> None:
        if status != self._status:
            self._status = status
            log.info("floating_ip_changed", address=self._address, is_held=status.is_held, problem=status.problem)
            self._publish(self._address, status)
