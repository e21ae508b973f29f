"""What people are shown of a proxy."""

from swarmlet.network.protocol.shown import ShownEndpoint, ShownPort, marked


def test_an_endpoint_says_that_the_way_to_it_is_unencrypted_where_there_is_nothing_worse_to_say() -> None:
    ways = [("far", ""), ("far", "passed over"), ("here", "")]
    endpoints = tuple(ShownEndpoint("task", node, 80, 0, 0, 0, 0.0, state) for node, state in ways)

    (port,) = marked([ShownPort("", 80, "tcp", "web", 0, endpoints)], {"far"})

    assert [each.state for each in port.endpoints] == ["unencrypted", "passed over", ""]
