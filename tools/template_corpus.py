"""Count the templates of some catalogues that pass `plan`, unchanged or after what the installer asks for.

Each template is sent to a real agent as the dry run of `swarmlet template install`. That converts it, and runs the
parser, the admission and the simulation of `swarmlet plan`, on a new cluster of one node with the default policy. A
missing value gets a plausible one, and each printed `swarmlet policy allow` command is run. A template passes if the
plan converges. Nothing is deployed, and no registry is asked whether the images exist.

The project is also read as `swarmlet deploy` would read it, which must need no variable or file from outside.
"""

import argparse
import shlex
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from lab.cluster import Agent, cluster
from swarmlet.compose import CachingLookup
from swarmlet.features.projects.commands.compose_files import read_compose_files
from swarmlet.features.templates.core.catalogue import DEFAULT_SOURCES, Template
from swarmlet.features.templates.core.variables import RANDOM_PREFIX, VALUE_PREFIX
from swarmlet.features.templates.endpoints import InstallReply, InstallRequest
from swarmlet.features.templates.fetching import fetch_repository, read_folder

ROUNDS_MAX = 4
FAILED = "fails"


def review(agent: Agent, stack: str, request: InstallRequest) -> InstallReply:
    path = f"/v1/dry-run/stacks/{stack}/template"
    return InstallReply.model_validate(agent.request("POST", path, request.model_dump(), timeout_s=120))


def invent_value(name: str, position: int) -> str:
    if "PORT" in name:
        return str(10_000 + position)
    is_path = any(word in name for word in ("PATH", "DIR", "LOCATION", "VOLUME"))
    return f"/srv/{name.lower()}" if is_path else "value-1234"


def judge(agent: Agent, stack: str, template: Template) -> tuple[str, str]:
    """Return a template's outcome, and the cause if it fails."""
    request = InstallRequest(template=template, domain=f"{stack}.example.org")
    needs = set()
    for _ in range(ROUNDS_MAX):
        reply = review(agent, stack, request)
        if reply.is_ready or reply.obstacles:
            break
        for position, setting in enumerate(reply.settings):
            if setting.is_missing:
                needs.add("a value")
                request.values[setting.name] = invent_value(setting.name, position)
        for exception in reply.exceptions:
            needs.add("a permission")
            agent.cli(*shlex.split(exception.command)[1:])

    if reply.plan is None:
        return FAILED, "; ".join(reply.obstacles) or "it keeps asking"
    if not reply.plan.settled:
        return FAILED, "; ".join(service.problem for service in reply.plan.services if service.problem)
    require_self_contained(reply.files)
    return f"passes after {' and '.join(sorted(needs))}" if needs else "passes unchanged", ""


def require_self_contained(files: dict[str, str]) -> None:
    """Fail if a deploy of the project would look for any variable or file besides its own."""
    with TemporaryDirectory() as directory:
        for name, text in files.items():
            Path(directory, name).parent.mkdir(exist_ok=True)
            Path(directory, name).write_text(text)
        given = read_compose_files([Path(directory, "compose.yaml")], environment={}).given
    for lookup in (given.variables, given.files, given.contents, given.paths):
        assert isinstance(lookup, CachingLookup)
        for name in lookup.requested:
            assert name.startswith((RANDOM_PREFIX, VALUE_PREFIX)) or name.removeprefix("./") in files, name


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sources", nargs="*", default=DEFAULT_SOURCES, metavar="URL|FOLDER")
    parser.add_argument("--least", type=int, default=0, help="exit with 1 if fewer templates pass")
    arguments = parser.parse_args()
    templates = []
    for source in arguments.sources:
        catalogue = read_folder(Path(source)) if Path(source).is_dir() else fetch_repository(source)
        templates += catalogue.templates

    counts = Counter[tuple[str, str]]()
    with cluster(1, "process") as lab:
        lab.start()
        for number, template in enumerate(templates):
            outcome, cause = judge(lab.agents[0], f"stack{number}", template)
            counts[template.format, outcome] += 1
            if outcome == FAILED:
                print(f"{template.id}: {cause}", flush=True)

    for (format_, outcome), count in sorted(counts.items()):
        print(f"{count:5} {format_}: {outcome}")
    passed_count = sum(count for (_, outcome), count in counts.items() if outcome != FAILED)
    print(f"{passed_count} of {len(templates)} templates pass")
    sys.exit(passed_count < arguments.least)


if __name__ == "__main__":
    main()
