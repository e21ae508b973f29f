"""What this process may spend on connections, and on whom. Pure: time and the limit are handed in.

Rules:
- Descriptors run out first, so everything is counted in them. A part is kept for the control plane (the log, the
  engine, probes, this agent's own calls to its peers); the rest is divided among those who come from outside.
- Each kind of client has an account of its own: a flood of one costs the others nothing. Where several share an
  account, as published ports do, the last part of it is for those who have less than an equal share.
- Whoever finds an account empty is refused at once, which is counted, and told in `status` while it lasts.
- Memory follows from the number of connections: the more there are, the smaller is the buffer that each new one gets.
- Time is limited where it is spent: each shell names how long a client may take for what it has to do.
"""

from msgspec import Struct

DESCRIPTORS_USED_MAX = 65_536
"""Where the system allows more, it is left: this process could not serve so many connections anyway."""
CONTROL_PART = 0.25
CONTROL_MAX = 2_048
API_PART, API_MAX = 0.10, 1_024
PEERS_PART, PEERS_MAX = 0.15, 4_096
RELAYS_PART, RELAYS_MAX = 0.25, 8_192
DATAGRAMS_PART, DATAGRAMS_MAX = 0.05, 4_096
STRANGERS_PART, STRANGERS_MAX = 0.05, 256
"""The parts of what the control plane leaves; published ports have all that is not given to others."""
FIRST_COME_PART = 0.75
"""Of an account that several share: whoever asks gets it."""
TOLD_FOR_S = 30.0
"""How long `status` speaks of clients that were refused."""
BUFFERED_BYTES = 64 << 20
BUFFER_BYTES_MAX, BUFFER_BYTES_MIN = 256 << 10, 16 << 10


class Grant:
    """Descriptors that one client got. They go back when the last of those who hold them has let go."""

    __slots__ = ("_account", "_descriptors", "_holders")

    def __init__(self, account: "Account", descriptors: int) -> None:
        self._account = account
        self._descriptors = descriptors
        self._holders = 1

    def hold(self) -> "Grant":
        self._holders += 1
        return self

    def pay_from(self, account: "Account", now: float) -> bool:
        """Another account pays from now on. False: it has too little left, and all stays as it is."""
        if account is not self._account:
            if account.take(self._descriptors, now) is None:
                return False
            self._account.used -= self._descriptors
            self._account = account
        return True

    def let_go(self) -> None:
        assert self._holders > 0, "let go more often than held"
        self._holders -= 1
        if not self._holders:
            self._account.used -= self._descriptors


class Account:
    """What one kind of client may have open at once."""

    def __init__(self, clients: str, limit: int) -> None:
        """`clients`: what they are called in `status`."""
        self._clients = clients
        self.limit = limit
        self.used = 0
        self.refused = 0
        self._refused_at = float("-inf")

    def take(self, descriptors: int, now: float, held: int = 0, sharers: int = 1) -> Grant | None:
        """None: there are too many already; whoever asked is to be told so.

        `held`: how many it has already, whom these are for, of as many as there are `sharers`.
        """
        if not self.has_room(descriptors, held, sharers):
            self.refuse(now)
            return None
        self.used += descriptors
        return Grant(self, descriptors)

    def has_room(self, descriptors: int, held: int = 0, sharers: int = 1) -> bool:
        used = self.used + descriptors
        is_fair = used <= self.limit * FIRST_COME_PART or held + descriptors <= self.limit / sharers
        return used <= self.limit and is_fair

    def refuse(self, now: float) -> None:
        """Count a client that was sent away."""
        self.refused += 1
        self._refused_at = now

    def problem(self, now: float) -> str | None:
        """What people should know if somebody was refused lately."""
        if now - self._refused_at > TOLD_FOR_S:
            return None
        return (
            f"{self._clients}: {self.refused} connections were refused so far, the last one just now: "
            f"{self.limit} descriptors are all that there is for them (raise `ulimit -n`, or LimitNOFILE= of its unit)"
        )


class ConnectionBudget(Struct, frozen=True):
    api: Account
    published: Account
    """Clients of published ports, and these ports themselves."""
    peers: Account
    """Connections by which peers call this agent: gossip, the log, the API's questions."""
    relays: Account
    """Clients of other nodes' published ports whose tasks are here: their connection and the one to the task."""
    datagrams: Account
    """As `relays`, for clients of UDP ports: whoever sends can make as many of them as there are ports."""
    strangers: Account
    """Connections to the peers' port that have not yet shown who they are."""

    @classmethod
    def of(cls, descriptors: int) -> "ConnectionBudget":
        """`descriptors`: how many this process may have open (RLIMIT_NOFILE)."""
        total = min(descriptors, DESCRIPTORS_USED_MAX)
        outside = total - min(int(total * CONTROL_PART), CONTROL_MAX)
        api = min(int(outside * API_PART), API_MAX)
        peers = min(int(outside * PEERS_PART), PEERS_MAX)
        relays = min(int(outside * RELAYS_PART), RELAYS_MAX)
        datagrams = min(int(outside * DATAGRAMS_PART), DATAGRAMS_MAX)
        strangers = min(int(outside * STRANGERS_PART), STRANGERS_MAX)
        return cls(
            api=Account("API", api),
            published=Account("published ports", outside - api - peers - relays - datagrams - strangers),
            peers=Account("peers", peers),
            relays=Account("clients that other nodes relay here", relays),
            datagrams=Account("clients of UDP ports that other nodes relay here", datagrams),
            strangers=Account("strangers at the peers' port", strangers),
        )

    def problems(self, now: float) -> list[str]:
        """Strangers are none of them: they come and go, and nothing suffers."""
        accounts = (self.api, self.published, self.peers, self.relays, self.datagrams)
        return [problem for account in accounts if (problem := account.problem(now)) is not None]


def buffer_bytes(connections: int) -> int:
    """How much may wait for a slow reader on the next connection, when there are so many already."""
    return max(BUFFER_BYTES_MIN, min(BUFFER_BYTES_MAX, BUFFERED_BYTES // (connections + 1)))
