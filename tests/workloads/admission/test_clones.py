"""The names of a stack's previews are reserved before a pull request exists."""

import pytest

from swarmlet.model.git import FollowOptions, GitSource, PreviewOptions
from swarmlet.model.ids import StackName
from swarmlet.model.spec import StackSpec
from swarmlet.model.transaction import build_write
from swarmlet.workloads.admission.clones import check_git_stack_names
from tests.features.clones.clone_builders import create_clone, parse_compose
from tests.workloads.controllers.certificates_builders import SEALED
from tests.workloads.controllers.controllers_builders import FakeCluster, assert_refused


def a_site(stack: str, host: str) -> StackSpec:
    return parse_compose(
        stack, f"services: {{web: {{image: 'web:1', x-swarmlet: {{ingress: [{{host: {host}, port: 80}}]}}}}}}"
    )


@pytest.fixture
def cluster() -> FakeCluster:
    """A cluster in which `my_shop` has previews."""
    cluster = FakeCluster.of("n1")
    options = FollowOptions(url="https://git.example/shop", previews=PreviewOptions())
    source = GitSource(stack="my_shop", options=options, token=SEALED, author="ada", changed_at=0)
    assert cluster.commit(build_write(source, None))
    cluster.deploy(a_site("my_shop", "shop.test"))
    return cluster


@pytest.mark.parametrize(
    ("stack", "host"),
    [
        ("bank", "my-shop-pr-1.dev.test"),
        ("bank", "my-shop-pr-12-api-shop-test.dev.test"),
        ("my_shop-pr-1", "bank.test"),
    ],
)
def test_other_stack_cannot_take_the_host_or_the_name_of_a_preview(cluster: FakeCluster, stack: str, host: str) -> None:
    with assert_refused("preview-name"):
        cluster.deploy(a_site(stack, host))


def test_clone_cannot_take_the_name_of_a_preview(cluster: FakeCluster) -> None:
    with assert_refused("preview-name"):
        create_clone(cluster, "my_shop-pr-1", parent="my_shop", has_routes=False)


def test_similar_names_stay_free(cluster: FakeCluster) -> None:
    cluster.deploy(a_site("my_shop-pr-team", "my-shop-pr-team.dev.test"))


@pytest.mark.parametrize(("stack", "has_previews"), [("my-shop", True), ("my_shop-pr-1", False), ("wiki", True)])
def test_stack_cannot_follow_under_names_that_are_taken(cluster: FakeCluster, stack: str, has_previews: bool) -> None:
    cluster.deploy(a_site("bank", "wiki-pr-7.dev.test"))
    check_git_stack_names(cluster.state, StackName("my_shop"), has_previews=True)

    with assert_refused("preview-name"):
        check_git_stack_names(cluster.state, StackName(stack), has_previews=has_previews)
