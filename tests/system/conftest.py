"""Three hosts with real Podman for each module that asks for them, watched for event-loop stalls.

Consecutive modules marked `shared_cluster` reuse one cluster. They may leave stacks and volumes, which are removed, and
may kill or restart agents, after which the cluster is replaced. They must change nothing else: no node labels,
policies, images or firewall rules.

A module in which a host returns from a power cut is marked `can_lose_power` instead, which gives its hosts disks.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from lab.cluster import Cluster, cluster
from lab.hosts import why_no_namespaces
from lab.kubernetes import Kubernetes, kubernetes_lab, why_unavailable
from tests.tiers import shares_cluster

NEXT_TEST_SHARES = pytest.StashKey[bool]()


def pytest_runtest_setup() -> None:
    if reason := why_no_namespaces():
        pytest.skip(reason)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    item.config.stash[NEXT_TEST_SHARES] = nextitem is not None and shares_cluster(nextitem)


class SharedCluster:
    """A worker's cluster, started on first use and again after a module has disturbed it."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._cluster: Cluster | None = None

    @contextmanager
    def borrow(self) -> Iterator[Cluster]:
        """Lend the cluster to one module, and keep it only if it is intact and could be emptied."""
        lab, self._cluster = self._cluster, None
        if lab is None:
            self._cleanup.close()
            lab = self._cleanup.enter_context(cluster(3, "podman"))
            lab.start()
        processes = [agent.process for agent in lab.agents]
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"
        if [agent.process for agent in lab.alive()] == processes:
            lab.remove_stacks()
            self._cluster = lab
        else:
            self.close()

    def close(self) -> None:
        self._cluster = None
        self._cleanup.close()


@pytest.fixture(scope="session")
def shared_cluster() -> Iterator[SharedCluster]:
    with ExitStack() as cleanup:
        yield SharedCluster(cleanup)


@pytest.fixture(scope="module")
def images() -> Path | None:
    """The directory of extra images. Modules that need more than the demo image override this fixture."""
    return None


@pytest.fixture(scope="module")
def three_hosts(
    request: pytest.FixtureRequest, shared_cluster: SharedCluster, images: Path | None
) -> Iterator[Cluster]:
    if request.node.get_closest_marker("shared_cluster"):
        with shared_cluster.borrow() as created:
            yield created
        # Three idle agents take a twelfth of a core from the rest of the run.
        if not request.config.stash.get(NEXT_TEST_SHARES, False):
            shared_cluster.close()
        return
    can_lose_power = request.node.get_closest_marker("can_lose_power") is not None
    with cluster(3, "podman", images=images, can_lose_power=can_lose_power) as created:
        created.start()
        yield created
        assert created.stalls() == [], "no agent's event loop may stall"


@pytest.fixture(scope="module")
def kubernetes() -> Iterator[Kubernetes]:
    """A single-node Kubernetes that runs pods."""
    if reason := why_unavailable():
        pytest.skip(reason)
    with kubernetes_lab() as running:
        yield running
