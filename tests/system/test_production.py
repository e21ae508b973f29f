"""Run the commands of docs/guides/production.md on three fresh Debian servers. Each test is one step, in order.

The cluster has default settings, except that its pools are small and that it looks for no vulnerability database.
`SWARMLET_PRODUCTION_DEPLOYS` sets the number of deploys under load.
"""

import http.client
import os
import re
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count

import pytest

from lab.cluster import ROOT, eventually
from lab.distribution import CantBeHad
from lab.servers import ServerLab, server_lab
from swarmlet.api.common_endpoints import LIST_TASKS, TasksQuery
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.volumes.endpoints import GET_VOLUME
from tests.system.page_reader import WITHIN_S, PageReader

PAGE = ROOT / "docs/guides/production.md"
DEPLOY_COUNT = int(os.environ.get("SWARMLET_PRODUCTION_DEPLOYS", "20"))
LINES_MAX = 10
PAUSE_S = 0.3
PICTURE = "picture"
FORM = (
    '--b\r\nContent-Disposition: form-data; name="email"\r\n\r\nbuyer{}@example.com\r\n'
    f'--b\r\nContent-Disposition: form-data; name="picture"; filename="p"\r\n\r\n{PICTURE}\r\n--b--\r\n'
)

pytestmark = [pytest.mark.full, pytest.mark.alone]


class Operator(PageReader):
    """The page's reader, with a receiver of alerts and the shop's customers."""

    def __init__(self, lab: ServerLab, cleanup: ExitStack) -> None:
        super().__init__(PAGE, lab, cleanup)
        self.set_up_with(["scanning.database_url=", "volumes.pool_size=3GiB"])
        self.notifications: list[str] = []
        self.confirmed: set[str] = set()
        """The lines that the shop must list."""
        self.failures: list[str] = []
        self._numbers = count(1)
        url = f"http://{lab.network.gateway}:{self._receive(cleanup)}"
        self.replacements |= {
            f"https://alerts.example.org/{path}": f"{url}/{path} --plaintext" for path in ("team", "pulse")
        }

    def _receive(self, cleanup: ExitStack) -> int:
        notifications = self.notifications

        class Receiver(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(http.HTTPStatus.NO_CONTENT)
                self.end_headers()

            def do_POST(self) -> None:
                notifications.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
                self.do_GET()

            def log_message(self, *_: object) -> None:
                pass

        server = cleanup.enter_context(ThreadingHTTPServer((self.lab.network.gateway, 0), Receiver))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cleanup.callback(server.shutdown)
        return server.server_port

    def order(self, address: str) -> None:
        number = next(self._numbers)
        context = ssl.create_default_context(cafile=self.home / "shop/ca.pem")
        with closing(http.client.HTTPSConnection("shop.internal", timeout=90, context=context)) as connection:
            plain = socket.create_connection((address, 443), 5)
            plain.settimeout(90)
            connection.sock = context.wrap_socket(plain, server_hostname="shop.internal")
            connection.request("POST", "/", FORM.format(number), {"Content-Type": "multipart/form-data; boundary=b"})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != http.HTTPStatus.OK:
            raise OSError(f"{response.status} {text}")
        self.confirmed.add(f"{text.split()[1]} buyer{number}@example.com {len(PICTURE)}")

    @contextmanager
    def taking_orders(self) -> Iterator[None]:
        """Place orders through each server during a block, and record those that fail."""
        has_ended = threading.Event()
        self.failures.clear()

        def buy(address: str) -> None:
            while not has_ended.wait(PAUSE_S):
                try:
                    self.order(address)
                except (OSError, http.client.HTTPException) as error:
                    self.failures.append(f"{address}: {error!r}")

        customers = [threading.Thread(target=buy, args=(server.address,)) for server in self.servers.values()]
        for customer in customers:
            customer.start()
        try:
            self.wait_for_orders()
            yield
            self.wait_for_orders()
        finally:
            has_ended.set()
            for customer in customers:
                customer.join()

    def wait_for_orders(self) -> None:
        expected_count = len(self.confirmed) + 6
        eventually("the shop takes orders", lambda: len(self.confirmed) >= expected_count, WITHIN_S / 3, 0.2)

    def list_lost_orders(self) -> set[str]:
        self.type("visit shop -o orders")
        return self.confirmed - set((self.home / "shop/orders").read_text().splitlines())

    def wait_until_protected(self) -> None:
        def is_protected(client) -> bool:
            volumes = [client.call(GET_VOLUME, name) for name in ("shop_data", "shop_uploads")]
            return all(any(copy.is_in_sync for copy in volume.copies) for volume in volumes)

        self.wait_until("both volumes have a replica in sync", is_protected)

    def find_database_task(self):
        (task,) = [
            task
            for task in self.connect().call(LIST_TASKS, query=TasksQuery(stack="shop"))
            if task.service == "shop.db" and task.ready
        ]
        return task


@pytest.fixture(scope="module")
def reader() -> Iterator[Operator]:
    try:
        with server_lab(can_lose_power=True) as lab, ExitStack() as cleanup:
            yield Operator(lab, cleanup)
    except CantBeHad as unavailable:
        pytest.skip(str(unavailable))


def test_servers_are_set_up(reader: Operator) -> None:
    reader.boot(preinstalled=True, node1="10.77.0.1", node2="10.77.0.2", node3="10.77.0.3")

    reader.follow("machine init")

    assert (reader.home / "backup-password").read_text().strip()


def test_staging_is_promoted_to_a_new_stack(reader: Operator) -> None:
    reader.follow("swarmlet deploy staging")
    reader.follow("--from staging")
    reader.follow("visit shop")


def test_rehearsed_promotion_runs_the_very_images_and_fails_no_request(reader: Operator) -> None:
    reader.wait_until_protected()
    with reader.taking_orders():
        reader.follow("--rehearse --apply")

    assert reader.failures == []
    digests = [
        re.findall(r"/web:latest@(sha256:\w+)", reader.type(f"swarmlet inspect {stack}.web"))
        for stack in ("staging", "shop")
    ]
    assert digests[0] and set(digests[0]) == set(digests[1])


def test_failed_sanitizer_leaves_staging_as_it_is(reader: Operator) -> None:
    reader.type("visit staging -F email=tester@example.com -F picture=@ca.pem")

    output = reader.type(
        "swarmlet restore shop --into staging --sanitize 'web sh -c \"echo no such table; false\"' --yes", 1
    )

    assert "nothing has changed" in output
    assert re.findall(r"\S+@\S+", reader.type("visit staging")) == ["tester@example.com"]
    (logs_command,) = re.findall(r"'(swarmlet logs \S+)'", output)
    eventually("its output is kept", lambda: "no such table" in reader.type(f"{logs_command} || true"), 60, 2)


def test_staging_gets_sanitized_data_and_keeps_its_password(reader: Operator) -> None:
    output = reader.follow("--into staging")

    assert "migrate: starting" in reader.type("swarmlet history staging --follow")
    assert output.count("@example.org") == len(reader.confirmed) + 1 and "@example.com" not in output
    assert reader.list_lost_orders() == set()
    search = "grep -rlE 'ada@example.com|buyer[0-9]+@example.com' /var/lib/postgresql/data || true"
    assert reader.type(f'swarmlet exec staging.db sh -c "{search}"') == ""
    assert reader.type(f'swarmlet exec shop.db sh -c "{search}"') != ""
    eventually("the clone is removed", lambda: "rehearsal--" not in reader.type("swarmlet ls"), 60, 2)


def test_password_is_changed_without_a_failed_request(reader: Operator) -> None:
    old_password = re.findall(r"DB_PASSWORD='?(\w+)", reader.type("swarmlet env ls --stack shop --reveal"))[0]
    log_in = f"swarmlet exec shop.db env PGPASSWORD={old_password} psql -h db -U shop -c 'SELECT 1'"
    reader.type(log_in)
    database = reader.find_database_task()

    with reader.taking_orders():
        reader.follow("CREATE ROLE")

    assert reader.failures == []
    assert reader.find_database_task().id == database.id
    assert "authentication failed" in reader.type(log_in, 2)


def test_everyday_deploys_are_quiet_and_fail_no_request(reader: Operator) -> None:
    with reader.taking_orders():
        for release in range(3, 3 + DEPLOY_COUNT):
            reader.type(f"""sed -i 's/^RELEASE = .*/RELEASE = "{release}"/' app/app.py""")
            output = reader.type("swarmlet deploy shop")
            assert len(output.splitlines()) <= LINES_MAX and "warning" not in output, output

    assert reader.failures == []
    assert reader.list_lost_orders() == set()
    assert "STEP" in reader.type("swarmlet history shop --follow")


def test_power_cut_loses_no_confirmed_order(reader: Operator) -> None:
    reader.wait_until_protected()
    reader.follow("swarmlet status")
    name = reader.find_database_task().node

    with reader.taking_orders():
        reader.servers[name].power_off()
        eventually("the receiver is told", lambda: any(name in text for text in reader.notifications), WITHIN_S / 3, 1)
        reader.wait_for_orders()
        reader.servers[name].power_on()

    assert reader.list_lost_orders() == set()
    reader.wait_until("all servers are back", lambda client: client.call(GET_STATUS).nodes_alive == 3)
    reader.wait_until_protected()


def test_token_works_on_every_node_when_it_is_printed(reader: Operator) -> None:
    reader.follow("auth token")

    for server in reader.servers.values():
        assert "ci" in reader.type(
            f"SWARMLET_ADDR={server.address} SWARMLET_TOKEN=$(cat {reader.home}/ci-token) swarmlet auth whoami"
        )
    reader.type("""sed -i 's/^RELEASE = .*/RELEASE = "from CI"/' app/app.py""")
    assert "cloning" not in reader.follow("SWARMLET_TOKEN")
    assert re.search(r"(?m)^\d+ \* +healthy .*\bci\b", reader.type("swarmlet history shop"))
