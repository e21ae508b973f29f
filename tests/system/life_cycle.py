"""The life of a service with data: it is replicated, backed up, restored, rehearsed and updated."""

import json
import shlex
from dataclasses import dataclass, field
from typing import Any

from lab.cluster import NotYet, eventually
from tests.system.databases import WITHIN_S, Stack, output

PASSWORD = "a secret word"
SECRET = "/run/secrets/password"


@dataclass
class Application:
    """The service `app` of a stack, which keeps notes in the volume `data`."""

    stack: Stack
    service: dict[str, Any]
    add_command: str
    """Stores the word NOTE. No shell runs it."""
    list_command: str
    settings: dict[str, Any] = field(default_factory=dict)
    """The volume's `x-swarmlet`."""

    def deploy(self, *options: str) -> None:
        """Deploy the service as it is now."""
        (self.stack.directory / "password").write_text(PASSWORD)
        compose = {
            "services": {"app": self.service | {"secrets": ["password"]}},
            "volumes": {"data": {"x-swarmlet": self.settings}},
            "secrets": {"password": {"file": "./password"}},
        }
        file = self.stack.directory / "compose.yaml"
        file.write_text(json.dumps(compose))
        self.stack.cli("deploy", self.stack.name, "--file", str(file), *options)

    def run(self, command: str) -> list[str]:
        """Run a command in the task once that works, and return the words of its output."""

        def attempt() -> list[str]:
            done = self.stack.cli("exec", f"{self.stack.name}.app", "--", *shlex.split(command), check=False)
            if done.returncode:
                raise NotYet(output(done))
            return [done.stdout]

        return str(eventually(f"the task runs {command!r}", attempt, WITHIN_S, 0.5)[0]).split()

    def add(self, note: str) -> None:
        self.run(self.add_command.replace("NOTE", note))

    def list_notes(self) -> list[str]:
        return self.run(self.list_command)

    def check_replica(self) -> None:
        """Check that the service continues with its data on the node of the replica."""
        volume = self.stack.volume()
        self.add("replicated")
        notes = self.list_notes()
        volume.wait_until_replicated()
        volume.wait_until_settled(replicas=1)
        (replica,) = volume.replicas()

        self.stack.cli("volume", "move", volume.name, replica.name, "--yes")

        assert volume.primary() is replica
        assert self.list_notes() == notes

    def check_backup(self, method: str) -> None:
        """Check that a backup passes its test restore, and that a restore brings back exactly its data."""
        self.add("saved")
        notes = self.list_notes()

        view = json.loads(self.stack.cli("backup", self.stack.name, "--test", "-o", "json").stdout)

        ((name, backup),) = view["sets"][-1]["backups"].items()
        assert (backup["method"], view["state"], view["last_test"]["has_started_services"]) == (method, "ok", True)
        self.add("late")
        self.stack.cli("restore", "--volume", name, "--from", "latest", "--yes")
        assert self.stack.cluster.agents[0].get(f"/v1/services/{self.stack.name}.app")["ready"] == 1
        assert self.list_notes() == notes

    def check_update(self, *risks: str, **changes: Any) -> dict[str, Any]:
        """Check that a rehearsed change has only the given risks, and keeps the data. Return the rehearsal's report."""
        notes = self.list_notes()
        self.service = self.service | changes

        self.deploy("--rehearse", "--apply", *(f"--accept-risk={risk}" for risk in risks))

        agent, path = self.stack.cluster.agents[0], f"/v1/stacks/{self.stack.name}/deployments"
        number = max(item["number"] for item in agent.get(path)["items"])
        deployment = agent.get(f"{path}/{number}")
        report: dict[str, Any] = deployment["rehearsal"]
        assert [risk["id"] for risk in deployment["risks"]] == list(risks)
        assert (report["outcome"], deployment["status"]) == ("needs approval" if risks else "passed", "healthy")
        self.add("updated")
        assert self.list_notes() == [*notes, "updated"]
        return report
