import tomllib

import msgpack
import pytest

from swarmlet.migrations.v1.loopback_servers import allow_in_config, find_loopback_addresses, list_urls
from swarmlet.model.ids import Address
from tests.migrations.v1.old_states import OldState


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("s3:http://127.0.0.1:9000/backups", ["127.0.0.1:9000"]),
        ("s3:127.0.1.1/backups", ["127.0.1.1:443"]),
        ("sftp://ada@[::1]/backups", ["[::1]:22"]),
        ("s3:http://10.0.0.7:9000/backups", []),
        ("s3:http://169.254.169.254/backups", []),
        ("/mnt/backups", []),
    ],
)
async def test_only_a_server_on_the_loopback_is_allowed(url: str, expected: list[str]) -> None:
    old = OldState()
    earlier_urls = set(list_urls(OldState().convert(), old.vault))
    credentials = dict.fromkeys(("password", "access_key", "secret_key", "ssh_key", "known_hosts"), "x")
    access = old.encrypt(msgpack.packb({"url": url, **credentials}))
    old.put("backup-repositories/other", name="other", url=url, access=access)

    urls = set(list_urls(old.convert(), old.vault)) - earlier_urls

    assert list(map(str, await find_loopback_addresses(urls))) == expected


async def test_a_mail_server_is_found_by_its_name() -> None:
    old = OldState()
    address = {
        "kind": "mail",
        "url": "smtp://localhost",
        "plaintext": True,
        "sender": "a@b.example",
        "to": ["c@d.example"],
    }
    encrypted = old.encrypt(msgpack.packb(address))
    old.put("receivers/mail", name="mail", kind="mail", server="smtp://localhost", address=encrypted)

    urls = [url for url in list_urls(old.convert(), old.vault) if url.startswith("mailto")]

    assert Address("127.0.0.1", 25) in await find_loopback_addresses(urls)


def test_the_section_is_added_once_and_only_if_needed() -> None:
    text = 'name = "a"\n[log]\nlevel = "info"'

    converted = allow_in_config(text, [Address("::1", 25)])

    assert tomllib.loads(converted) == tomllib.loads(text) | {"outbound": {"allow": ["[::1]:25"]}}
    assert allow_in_config(converted, [Address("::1", 26)]) == converted
    assert allow_in_config(text, []) == text
