"""UDP: published ports whose clients and tasks exchange datagrams."""
