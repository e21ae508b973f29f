"""A route is never served with encrypted header values, nor without its headers."""

import asyncio
from collections.abc import Collection

import pytest

from swarmlet.dataplane.ingress.rules import Backend, Rule
from swarmlet.model.ids import ServiceId
from swarmlet.model.service.ingress import SharedMiddleware
from swarmlet.network.routing.encrypted_headers import NOT_DECRYPTED, HeaderDecryptor
from swarmlet.network.routing.ingress_routes import apply_shared_middlewares


class KnownTexts(dict[str, str]):
    """A source of texts whose plaintext is what follows the stack's name."""

    def find(self, text: str) -> str | None:
        return self.get(text)

    async def fetch(self, texts: Collection[str]) -> None:
        self.update({text: text.partition(":")[2] for text in texts})


def a_rule(token: str, service: str = "shop.web") -> Rule:
    return Rule("a", "/", Backend(ServiceId(service), 80), request_headers=(("Token", token), ("Cookie", "")))


async def test_a_new_route_denies_until_its_headers_are_fetched() -> None:
    headers, fetched, rules = HeaderDecryptor(KnownTexts()), asyncio.Event(), (a_rule("\0shop:one"),)

    for _ in range(2):
        (waiting,) = headers.decrypt((rules[0],))
        assert (waiting.denial, waiting.request_headers) == (NOT_DECRYPTED, ())
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        running = group.create_task(headers.run(fetched.set))
        await fetched.wait()
        running.cancel()

    assert headers.decrypt(rules) == (a_rule("one"),)


def test_a_changed_route_keeps_its_headers_meanwhile_but_gets_its_new_restrictions() -> None:
    headers = HeaderDecryptor(KnownTexts({"\0shop:one": "one"}))
    headers.decrypt((a_rule("\0shop:one"),))

    served = headers.decrypt((a_rule("\0shop:two")._replace(is_internal=True),))

    assert served == (a_rule("one")._replace(is_internal=True),)
    assert headers.decrypt((a_rule("\0blog:two", "blog.web"),))[0].denial == NOT_DECRYPTED


def test_a_route_denies_while_it_lacks_a_new_password_hash() -> None:
    headers = HeaderDecryptor(KnownTexts({"\0shop:old": "old"}))
    (before,) = headers.decrypt((a_rule("a")._replace(users=(("ada", "\0shop:old"),)),))

    (after,) = headers.decrypt((a_rule("a")._replace(users=(("ada", "\0shop:new"),)),))

    assert (before.users, before.denial) == ((("ada", "old"),), "")
    assert (after.users, after.denial) == ((), NOT_DECRYPTED)


@pytest.mark.parametrize("shared_hash", ["same", "other"])
def test_a_user_needs_the_same_hash_in_a_route_and_in_the_middleware_of_another_stack(shared_hash: str) -> None:
    headers = HeaderDecryptor(KnownTexts({"\0shop:a": "same", "\0base:b": shared_hash}))
    route = a_rule("a")._replace(users=(("ada", "\0shop:a"), ("bob", "\0shop:a")), middlewares=("staff",))
    merged = apply_shared_middlewares(route, {"staff": SharedMiddleware(users={"ada": "\0base:b"})})

    (served,) = headers.decrypt((merged,))

    is_same = shared_hash == "same"
    assert served.users == ((("ada", "same"),) if is_same else ())
    assert bool(served.denial) == bool(headers.problems()) == (not is_same)
