"""Traefik's labels: routers with their rules, the service that each asks, and the middlewares before it.

Source: https://doc.traefik.io/traefik/reference/routing-configuration/other-providers/docker/.

- Two routers of one place are one route: mostly the second one sends HTTP to HTTPS.
- Entry points have names that people choose. Which of them are for everybody, and which for HTTPS, the usual ones say.
- Where a router can't be had, none of the service's is: another one, for more paths or without TLS, might let in whom
  that one keeps out.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct

from swarmlet.errors import shown
from swarmlet.model.service.ingress import HttpPolicy, PlainHttp
from swarmlet.workloads.compose.proxy_labels.middlewares import TO_HTTPS, changes_of
from swarmlet.workloads.compose.proxy_labels.traefik_rules import places_of
from swarmlet.workloads.compose.proxy_labels.words import (
    INSTEAD,
    Changes,
    HostAndPath,
    Label,
    LabelledRoute,
    Labels,
    NoEffect,
    Untold,
    Warn,
    merged,
    port_number,
)

PREFIX = "traefik."
ENABLE = f"{PREFIX}enable"
CHAIN_MAX = 50
"""Middlewares of one router, those of chains included."""
_FOR_ALL, _FOR_SOME = re.compile(r"web|http|secure|80|443"), re.compile(r"intern|lan|local|private|vpn|admin")
_SECURE = re.compile(r"secure|https|tls|ssl|443")
_SENDS_ELSEWHERE, _KEEPS_OUT = (
    re.compile(r"redirect|^(force-?|to-?)?https(-?only)?(@|$)"),
    re.compile(r"auth|login|sso"),
)
"""Middlewares that are called so, and are in no file that is known here."""
_INTERNAL = "@internal"


class _Router(Struct):
    name: str
    labels: Labels

    @property
    def node(self) -> Any:
        return (self.labels.get("rule") or next(iter(self.labels.values()))).node

    def listed(self, name: str) -> list[str]:
        """Names, without the provider that Traefik has them from."""
        written = self.labels[name].value.lower() if name in self.labels else ""
        return [each.strip() for each in written.split(",") if each.strip()]

    @property
    def entries(self) -> list[str]:
        """Its entry points that are for everybody. Raises `NoEffect` where it has others alone."""
        written = self.listed("entrypoints")
        found = [each for each in written if _FOR_ALL.search(each) and not _FOR_SOME.search(each)]
        if written and not found:
            raise NoEffect(f"its entry point {shown(written[0])} may not be for everybody")
        return found

    @property
    def plain(self) -> PlainHttp:
        """What becomes of plain HTTP, by the router itself. That it is answered is never certain: many send all of it
        to HTTPS where Traefik is started."""
        is_secure = self.has_tls or (self.entries and all(map(_SECURE.search, self.entries)))
        return PlainHttp.REDIRECT if is_secure else PlainHttp.AUTO

    @property
    def is_plain_alone(self) -> bool:
        entries = self.listed("entrypoints")
        return bool(entries) and not self.has_tls and not any(map(_SECURE.search, entries))

    @property
    def has_tls(self) -> bool:
        found = (label for name, label in self.labels.items() if name == "tls" or name.startswith("tls."))
        return any(label.value != "false" for label in found)


Groups = Mapping[str, Labels]
"""What the labels say of each router, service or middleware, by its name."""


def grouped(labels: Iterable[Label], kind: str) -> Groups:
    """`kind`: `routers`, `services` or `middlewares`."""
    found: dict[str, dict[str, Label]] = defaultdict(dict)
    start = f"{PREFIX}http.{kind}."
    for label in labels:
        if label.name.lower().startswith(start):
            name, _, option = label.name[len(start) :].partition(".")
            found[name.lower()][option.lower()] = label._replace(name=option)
    return found


def routes_of(labels: Sequence[Label], middlewares: Groups, warn: Warn) -> Iterator[LabelledRoute]:
    """`labels`: of one service. `middlewares`: of the whole file, since most are declared once."""
    routers = [_Router(name, options) for name, options in grouped(labels, "routers").items()]
    services = grouped(labels, "services")
    found: dict[HostAndPath, LabelledRoute] = {}
    # Where two routers have one place, the one for HTTPS says most.
    for router in sorted(routers, key=lambda each: each.is_plain_alone):
        try:
            for route in _routes(router, services, middlewares, warn):
                known = found.get(route.place)
                if known is None and router.is_plain_alone and route.policy.plain is PlainHttp.REDIRECT:
                    raise NoEffect("it sends clients to HTTPS, where no other router of the service answers")
                found[route.place] = known.with_plain(route.policy.plain) if known else route
        except NoEffect as without:
            warn(router.node, f"Traefik's router {shown(router.name)} has no effect: {without}")
        except Untold as untold:
            why = f"since Traefik's router {shown(router.name)} can't be had: {untold}"
            warn(router.node, f"nobody answers by these labels, {why}; {INSTEAD}")
            return
    yield from found.values()
    if not routers:
        _warn_of_none(labels, warn)


def _warn_of_none(labels: Sequence[Label], warn: Warn) -> None:
    """The labels name no place, and Traefik would answer all the same."""
    for label in labels:
        name = label.name.lower()
        if name.startswith((f"{PREFIX}tcp.", f"{PREFIX}udp.")):
            warn(label.node, "Traefik's TCP and UDP have no effect, publish the port by 'ports'")
        elif name == ENABLE or name.startswith(f"{PREFIX}frontend."):
            warn(label.node, f"nothing answers for it: its labels have no rule of Traefik 2 or 3; {INSTEAD}")


def _routes(router: _Router, services: Groups, middlewares: Groups, warn: Warn) -> list[LabelledRoute]:
    """Raises `Untold`."""
    if "rule" not in router.labels:
        raise NoEffect(f"it has no rule; {INSTEAD}")
    if "priority" in router.labels:
        warn(router.node, "priorities of Traefik's routers have no effect, the most exact rule wins")
    if "tls.options" in router.labels:
        raise Untold("it has options for TLS, which may ask clients for certificates")
    asked = _service(router, services)
    used, found = list(_chained(router.listed("middlewares"), middlewares)), list[LabelledRoute]()
    for place in places_of(router.labels["rule"].value):
        changes: Changes = {"is_exact": place.is_exact, "plain": router.plain, **_of_service(asked)}
        for name in used:
            try:
                meaning = _meaning(name, middlewares, place, router)
            except NoEffect as without:
                warn(router.node, f"Traefik's middleware {shown(name)} has no effect: {without}")
                meaning = without.changes
            if changes.keys() & meaning.keys() & {"users", "allow_from"}:
                raise Untold("two of its middlewares keep people out, write one that says what both do")
            changes = merged(changes, meaning)
        if _INTERNAL in "".join(router.listed("service")) and not changes.get("redirect"):
            raise NoEffect("it is for Traefik's own pages")
        port = asked.get("loadbalancer.server.port")
        found.append(LabelledRoute(place, HttpPolicy(**changes), router.node, port_number(port) if port else None))
    return found


def _service(router: _Router, services: Groups) -> Labels:
    """The one that the router names, or the only one."""
    names = router.listed("service")
    if not names:
        if len(services) > 1 and router.name not in services:
            raise Untold(f"it names none of several services ({', '.join(services)})")
        return services.get(router.name) or next(iter(services.values()), {})
    name = names[0].partition("@")[0]
    if name not in services and _INTERNAL not in names[0]:
        raise Untold(f"its service {shown(name)} is not among the labels beside it")
    return services.get(name, {})


def _of_service(labels: Labels) -> Changes:
    """Raises `Untold`."""
    scheme = labels["loadbalancer.server.scheme"].value.lower() if "loadbalancer.server.scheme" in labels else "http"
    if scheme not in ("http", "h2c"):
        raise Untold(f"nodes ask services by http or h2c, and not by {shown(scheme)}")
    sticky = any(name.startswith("loadbalancer.sticky") and label.value != "false" for name, label in labels.items())
    return {"is_sticky": sticky, "is_http2": scheme == "h2c"}


def _chained(names: Iterable[str], middlewares: Groups) -> Iterator[str]:
    """In their order, with the members of chains in these ones' place. Raises `Untold`."""
    left, count = list(names)[::-1], 0
    while left:
        count += 1
        if count > CHAIN_MAX:
            raise Untold(f"it has more than {CHAIN_MAX} middlewares")
        name = left.pop().removesuffix("@docker").removesuffix("@swarm")
        chain = middlewares.get(name, {}).get("chain.middlewares")
        if chain is None:
            yield name
        else:
            left += [each.strip().lower() for each in chain.value.split(",")][::-1]


def _meaning(name: str, middlewares: Groups, place: HostAndPath, router: _Router) -> Changes:
    """Raises `Untold`."""
    labels = middlewares.get(name)
    if labels is None:
        if not _SENDS_ELSEWHERE.search(name) or _KEEPS_OUT.search(name):
            raise Untold(f"its middleware {shown(name)} is not in this file")
        if router.is_plain_alone:
            return TO_HTTPS
        raise NoEffect("it is not in this file")
    kinds = {option.partition(".")[0] for option in labels}
    if len(kinds) > 1:
        raise Untold(f"its middleware {shown(name)} is several in one, which Traefik takes for none")
    return changes_of(kinds.pop(), {option.partition(".")[2]: label for option, label in labels.items()}, place)
