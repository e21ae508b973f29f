"""`swarmlet doctor`: shells gather facts of a host and of the cluster, and pure checks judge them."""
