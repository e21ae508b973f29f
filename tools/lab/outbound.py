"""The exception with which agents and clients may call the tests' servers on loopback."""

from swarmlet.model.ids import Address
from swarmlet.outbound.rules import ANY_PORT, OutboundRules

LOOPBACK = "127.0.0.1"
ALLOW_LOOPBACK = f'["{LOOPBACK}"]'
"""The value of `outbound.allow`. Other loopback addresses stay refused."""
LOOPBACK_RULES = OutboundRules(allowed=(Address(LOOPBACK, ANY_PORT),))
