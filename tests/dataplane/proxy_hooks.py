"""Hooks for a proxy that runs without a data plane around it."""

from swarmlet.dataplane.proxy.proxy import ProxyHooks

STANDALONE_HOOKS = ProxyHooks(
    caller_at=lambda _address: "",
    client_at=lambda _address: None,
    offload_client=lambda _published, _client: False,
    on_use=lambda _service: None,
    on_refused=lambda *_refusal: None,
)
"""No client is a task, there are no workers, and nothing is recorded."""
