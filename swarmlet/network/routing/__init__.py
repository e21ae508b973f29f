"""The agent's side of networking: derives routing tables from cluster state and sends them to the data plane."""
