"""A file that version 1 has deployed gives the same revisions after the conversion, so that no task is replaced."""

import inspect
import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from swarmlet.cluster.store.store import Store
from swarmlet.compose import parse_stack
from swarmlet.features.projects.commands.compose_files import read_compose_files
from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.bundles import BundleRequest
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.stacks.commands import revisions_after_deploy, services_of_stack
from tests.migrations.v1 import deploy_steps
from tests.migrations.v1.old_code import run_old_code
from tests.migrations.v1.old_states import OldState

REAL = Path(__file__).parents[2] / "compose/data/real"
HASH = "$$2y$$05$$" + "a" * 53
FILES = {
    "restarts": """
x-base: &base {image: app, restart: on-failure}
services:
  absent: {image: app}
  explicit: {image: app, restart: on-failure, environment: {B: '1', A: '2'}, labels: {z: '1', y: '2'}}
  counted: {image: app, restart: 'on-failure:3'}
  merged: {<<: *base}
  extended: {extends: explicit}
  variable: {image: app, restart: '${POLICY}'}
  swarm: {image: app, restart: always, deploy: {restart_policy: {condition: on-failure}}}
  overridden: {image: app, restart: on-failure, deploy: {restart_policy: {max_attempts: 2}}}
  always: {image: app, restart: unless-stopped}
  job: {image: app, restart: on-failure, x-swarmlet: {job: {schedule: '@daily'}}}
""",
    "links": """
services:
  migrate: {image: app, restart: on-failure}
  db: {image: db, sysctls: {net.ipv4.tcp_syncookies: 0, net.ipv4.ip_unprivileged_port_start: 0}}
  web:
    image: app
    restart: on-failure
    depends_on: {migrate: {condition: service_completed_successfully}, db: {condition: service_started, restart: true}}
""",
    "texts": f"""
services:
  web:
    image: app
    annotations: {{token: '${{PASSWORD}}'}}
    healthcheck: {{test: [CMD, check, '${{PASSWORD}}']}}
    secrets: [pin]
    configs: [rates]
    volumes: ['share:/share']
    x-swarmlet: {{ingress: {{host: texts.example, port: 80, basic_auth: {{ada: '{HASH}'}}}}}}
volumes:
  share: {{driver_opts: {{type: cifs, device: //files.example/share, o: 'username=ada,password=${{PASSWORD}}'}}}}
secrets: {{pin: {{environment: PASSWORD}}}}
configs: {{rates: {{content: 7 %}}}}
""",
    "pulls": """
services:
  always: {image: app, pull_policy: always}
  daily: {image: app, pull_policy: daily}
  hours: {image: app, pull_policy: every_12h}
  never: {image: app, pull_policy: never}
""",
    "nextcloud": (REAL / "nextcloud-redis-mariadb.yaml").read_text().replace("80:80", "81:80"),
}
OLD_FINGERPRINT = """
import sys
from pathlib import Path
from swarmlet.features.stacks.commands.project_paths import ProjectPaths
from swarmlet.model.bundles import BundleRequest
for is_seed in (False, True):
    print(ProjectPaths(Path(sys.argv[1])).describe(BundleRequest("./site", is_seed).key).fingerprint)
"""


@pytest.fixture(scope="module")
def converted() -> tuple[OldState, ClusterState]:
    old = OldState()
    old.put("policies/_cluster", scope="_cluster", level="privileged")
    program = inspect.getsource(deploy_steps)
    snapshot = run_old_code(program, json.dumps(old.data_keys), json.dumps(FILES), stdin=old.store.snapshot())
    old.store = Store.restore(snapshot)
    for name, service in (("kept", "restarts.absent"), ("changed", "links.web")):
        stored = old.get(f"services/{service}")
        task = old.get("tasks/0ca122647c0d") | {"id": name, "service": service, "revision": stored["revision"]}
        old.put(f"tasks/{name}", **task | {"template": stored["spec"]["template"]})
        old.put(f"rollouts/{service}", service=service, number=1, revision=stored["revision"], started_at=1.0)
    old.put("jobs/links.migrate", service="links.migrate", deployed=old.get("services/links.migrate")["revision"])
    return old, old.convert()


@pytest.mark.parametrize("stack", FILES)
def test_an_unchanged_file_keeps_every_revision(converted: tuple[OldState, ClusterState], stack: StackName) -> None:
    old, state = converted
    revisions = {id_: stored.value.revision for id_, stored in services_of_stack(state, stack).items()}

    deploy = deploy_steps.build_stack_deploy(state, old.vault, stack, FILES[stack], "new")

    assert revisions and revisions_after_deploy(state, stack, deploy) == revisions


def test_every_reference_to_a_revision_follows_its_template(converted: tuple[OldState, ClusterState]) -> None:
    _, state = converted

    for id_, stored in state.services.items():
        assert stored.value.revision == stored.value.spec.template.revision()
        assert id_ not in state.rollouts or state.rollouts[id_].value.revision == stored.value.revision
    for task in state.tasks.values():
        assert task.value.revision == task.value.template.revision()
    deployment = state.deployments[StackName("links")][1].value
    assert deployment.changed == {name: spec.template.revision() for name, spec in deployment.services.items()}
    assert state.jobs[ServiceId("links.migrate")].value.deployed == deployment.changed["migrate"]


def test_no_password_stays_in_plaintext(converted: tuple[OldState, ClusterState]) -> None:
    snapshot = converted[0].store.snapshot()

    assert b"sesame-123" not in snapshot and b"a" * 53 not in snapshot


def test_a_directory_matches_the_version_that_was_stored_of_it(tmp_path: Path) -> None:
    (tmp_path / "site/pages").mkdir(parents=True)
    (tmp_path / "site/pages/index.html").write_text("hello")
    (tmp_path / "site/app.db").write_bytes(b"SQLite format 3\0")
    (tmp_path / "site/home").symlink_to("pages")
    subprocess.run("git init -q && git add site/pages", shell=True, cwd=tmp_path, check=True)
    config, seed = run_old_code(OLD_FINGERPRINT, tmp_path).decode().split()

    def matches() -> list[bool]:
        bundles = [ProjectPaths(tmp_path).describe(BundleRequest("./site", is_seed).key) for is_seed in (False, True)]
        return [bundles[0].is_stored_as(config), bundles[1].is_stored_as(seed)]

    assert matches() == [True, True]
    (tmp_path / "site/pages/index.html").write_text("hallo")
    assert matches() == [False, False]


def test_a_directory_below_etc_stays_read_only_until_its_files_change(tmp_path: Path) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/web.conf").write_text("one")
    (tmp_path / "compose.yaml").write_text("services: {web: {image: app, volumes: ['./site:/etc/web']}}")
    old_fingerprint, _ = run_old_code(OLD_FINGERPRINT, tmp_path).decode().split()
    present_fingerprint = ProjectPaths(tmp_path).describe(BundleRequest("./site", is_seed=False).key).fingerprint

    def is_volume(mounted: str | None) -> bool:
        sent = read_compose_files([tmp_path / "compose.yaml"], stack="shop").given
        inputs = replace(sent, bundles=dict(sent.bundles), mounted_fingerprints=frozenset({mounted or ""}))
        return bool(parse_stack("shop", inputs).services["web"].template.mounts)

    assert not is_volume(old_fingerprint)
    assert is_volume(None) and is_volume(present_fingerprint)
    (tmp_path / "site/web.conf").write_text("two")
    assert is_volume(old_fingerprint)
