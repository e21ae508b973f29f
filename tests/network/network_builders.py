"""Builders for services, tasks, proxies and small backend servers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.dataplane.protocol.table import PublishedAddress, Route, RoutedEndpoint, RoutesByPort
from swarmlet.dataplane.proxy.proxy import Proxy, ProxyHooks
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Address, Endpoint, Health, Liveness, ObservedNode, ObservedState, Phase, TaskStatus
from swarmlet.model.spec import PublishedPort, ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS

ALICE, BOB, CAROL = (NodeId(letter * 16) for letter in "abc")
WEB = ServiceId("shop.web")
DEADLINE_S = 30.0
ANY_PORT = Address("127.0.0.1", 0)


async def until(condition: Callable[[], bool], deadline_s: float = DEADLINE_S) -> None:
    async with asyncio.timeout(deadline_s):
        while not condition():  # noqa: ASYNC110 - what is waited for has no event
            await asyncio.sleep(0.002)


def a_template(*ports: tuple[int, int]) -> TaskTemplate:
    """Build a template from (published, target) port pairs."""
    return TaskTemplate(image="web", ports=tuple(PublishedPort(published=p, target=t) for p, t in ports))


def a_service(name: str, template: TaskTemplate) -> Service:
    spec = ServiceSpec(name=name, template=template)
    stack = StackName("shop")
    return Service(id=ServiceId(f"shop.{name}"), stack=stack, spec=spec, revision=template.revision())


def a_task(
    task: str,
    node: NodeId,
    template: TaskTemplate,
    service: ServiceId = WEB,
    desired: DesiredTaskState = DesiredTaskState.RUN,
) -> Task:
    return Task(
        id=TaskId(task),
        service=service,
        slot=1,
        node=node,
        revision=template.revision(),
        template=template,
        created_at=0.0,
        desired=desired,
    )


def a_status(task: Task, *endpoints: tuple[int, Address]) -> TaskStatus:
    return TaskStatus(
        task=task.id,
        service=task.service,
        revision=task.revision,
        phase=Phase.RUNNING,
        health=Health.HEALTHY,
        endpoints=tuple(Endpoint(target_port=target, host=at.host, port=at.port) for target, at in endpoints),
    )


def a_state(*objects: Service | Task) -> ClusterState:
    return ClusterState.from_entries(
        [(stored.key, encode(stored), number) for number, stored in enumerate(objects, 1)], len(objects)
    )


def observed_nodes(
    statuses: dict[NodeId, list[TaskStatus]], liveness: dict[NodeId, Liveness] | None = None
) -> ObservedState:
    return ObservedState(
        {
            node: ObservedNode(
                id=node,
                name=node[:1],
                address=Address("127.0.0.1", 1),
                liveness=(liveness or {}).get(node, Liveness.ALIVE),
                tasks={status.task: status for status in found},
            )
            for node, found in statuses.items()
        }
    )


def an_endpoint(task: str, at: Address | None = None, node: NodeId = ALICE) -> RoutedEndpoint:
    return RoutedEndpoint(node, TaskId(task), 80, at)


def a_table(port: int, *endpoints: RoutedEndpoint) -> dict[PublishedAddress, Route]:
    return {PublishedAddress("", port): Route(WEB, endpoints)}


@dataclass
class Backend:
    """A server that sends its name, then echoes, and half-closes when the client does."""

    name: bytes
    address: Address = ANY_PORT
    accepted: int = 0
    writers: list[asyncio.StreamWriter] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        self.writers.append(writer)
        try:
            writer.write(self.name)
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
            writer.write_eof()
        except ConnectionError:
            return
        finally:
            writer.close()


@asynccontextmanager
async def a_backend(name: str) -> AsyncIterator[Backend]:
    backend = Backend(name.encode())
    server = await asyncio.start_server(backend.serve, "127.0.0.1", 0)
    backend.address = Address(*server.sockets[0].getsockname())
    try:
        yield backend
    finally:
        server.close()
        for writer in backend.writers:
            writer.transport.abort()
        await asyncio.sleep(0)


async def no_relay(node: NodeId, header: bytes, factory: Callable[[], asyncio.Protocol], timeout_s: float) -> object:
    raise ConnectionRefusedError("no relay in this test")


@asynccontextmanager
async def a_proxy(
    table: RoutesByPort,
    descriptors: int = 1_024,
    *,
    shared: Collection[Address] = (),
    hooks: ProxyHooks = STANDALONE_HOOKS,
) -> AsyncIterator[Proxy]:
    proxy = Proxy(
        ALICE,
        "127.0.0.1",
        no_relay,
        DescriptorQuota("published ports", descriptors),
        shared=shared,
        hooks=hooks,
        memory=MemoryBudget(),
    )
    proxy.update(table)
    try:
        yield proxy
    finally:
        await proxy.close()


async def send_and_receive(port: int, body: bytes = b"") -> bytes:
    """Send `body`, half-close, and return the whole response."""
    async with asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            reading = asyncio.create_task(reader.read(-1))
            writer.write(body)
            writer.write_eof()
            return await reading
        finally:
            writer.transport.abort()
            await asyncio.sleep(0)
