"""Starts a `gossip_agent` as an agent starts: without what its libraries don't need."""

from swarmlet._util import interpreter
from swarmlet.cli import entry

if __name__ == "__main__":
    entry.load_quickly()
    interpreter.do_without(*interpreter.UNNEEDED)
    from benchmarks.gossip_agent import main

    main()
