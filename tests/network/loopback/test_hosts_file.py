"""The hosts file of plain processes."""

from hypothesis import given
from hypothesis import strategies as st

from swarmlet.network.loopback.hosts_file import hosts_lines, rewritten


def test_a_service_hides_the_hosts_own_name_but_never_localhost() -> None:
    addresses = dict.fromkeys(("db", "localhost", "no\nname"), "127.200.0.1")

    lines = hosts_lines(addresses, b"127.0.0.1 localhost\n# a remark\n10.0.0.1\tDB big # old\n10.0.0.2 db\n")

    assert lines == [b"127.0.0.1 localhost", b"10.0.0.1 big", b"127.200.0.1 db"]


@given(st.lists(st.lists(st.integers(0, 9).map(lambda number: b"<%s>" % (b"x" * number)), unique=True)))
def test_a_line_that_stays_never_moves(versions: list[list[bytes]]) -> None:
    before = b""
    for lines in versions:
        after = rewritten(before, lines)

        assert sorted(after.split()) == sorted(lines) and len(after) >= len(before)
        assert all(after.find(line) == before.find(line) for line in lines if line in before)
        before = after


def test_names_that_come_and_go_do_not_make_it_grow() -> None:
    content = b""
    for number in range(100, 999):
        content = rewritten(content, [b"127.0.0.1 localhost", b"127.200.0.1 s%d" % number])

    assert len(content) < 100
