"""The entry point of the sandboxed program that submits a Git commit.

Like the command line, it needs the remedies of all features, such as a scan. Only `main` may know them all.
"""

from swarmlet.features.git.commands.runner import run_request
from swarmlet.main.features import collect_remedies

if __name__ == "__main__":
    run_request(collect_remedies())
