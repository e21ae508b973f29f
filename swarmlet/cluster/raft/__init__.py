"""Raft consensus: the pure algorithm in `core`, the durable log in `storage`, and the asyncio driver in `consensus`."""
