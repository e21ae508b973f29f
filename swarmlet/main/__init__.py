"""The program: the list of features, and the CLI, the agent process and Git's runner that are assembled from it."""
