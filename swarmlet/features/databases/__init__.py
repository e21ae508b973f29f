"""The scripts that swarmlet runs in the containers of database servers."""
