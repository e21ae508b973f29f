"""The transfer of logins takes a listing as data, and refuses data that the clients could not use."""

import pytest

from swarmlet.features.databases.logins import LoginsRefused, build_transfer, parse_logins
from swarmlet.features.databases.table import ENGINES
from swarmlet.model.databases import DatabaseKind

POSTGRES = ENGINES[DatabaseKind.POSTGRES].logins
MYSQL = ENGINES[DatabaseKind.MYSQL].logins


def describe(*users, version="17", database="shop", password_hash="hash"):
    rows = [("version", version), ("database", database)]
    rows += [("account", user, "%", "plugin", password_hash) for user in users]
    lines = [" ".join([word, *(field.encode().hex() for field in fields)]) for word, *fields in rows]
    return parse_logins("\n".join(["a warning", *lines, "listed"]))


def test_listing_that_was_cut_off_is_refused():
    with pytest.raises(LoginsRefused, match="could not be listed"):
        parse_logins("version 3137\naccount 61 25 70 68")


@pytest.mark.parametrize(
    ("present", "cause"),
    [
        (describe("shop", version="16"), "versions '17' and '16'"),
        (describe("shop", database="live"), "no database 'shop'"),
        (describe("live"), "no user 'shop'"),
    ],
)
def test_data_that_does_not_fit_the_clients_is_refused(present, cause):
    with pytest.raises(LoginsRefused, match=cause):
        build_transfer(POSTGRES, describe("shop"), present)


@pytest.mark.parametrize("transfer", [POSTGRES, MYSQL])
def test_password_hash_is_never_sql_or_shell(transfer):
    text = "x'; SELECT pg_read_file('/run/secrets/key');\nSQL\nrm -r /"

    script = build_transfer(transfer, describe("shop", password_hash=text), describe("shop"))

    assert "pg_read_file" not in script and text.encode().hex() in script


def test_unusual_name_is_refused_where_it_would_have_to_be_quoted():
    with pytest.raises(LoginsRefused, match="unusual characters"):
        build_transfer(MYSQL, describe("a'b"), describe("a'b"))
