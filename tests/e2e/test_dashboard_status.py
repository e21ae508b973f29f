"""What the dashboard says of a cluster that is up, in Chromium on one agent with the process runtime."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from lab import backup_servers
from lab.cluster import Cluster, cluster, eventually
from lab.dashboard import launch_browser
from tests.e2e.test_dashboard_forms import check_both_widths, open_dashboard
from tests.e2e.test_dashboard_releases import COMMON, WITHIN_S, compose, deploy_healthy, show_plan, wait_for
from tests.features.ingress.test_certificate_routes import a_self_signed_pem
from tests.system.test_dashboard import act, button, card, check_disabled, row, state, visit

pytestmark = pytest.mark.full

ROUTED = "x-swarmlet: {ingress: {host: shop.internal, port: 8080}}, scale: 0"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "process") as lab:
        lab.start(timeout_s=90)
        yield lab


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@pytest.fixture
def page(lab: Cluster, browser: Browser) -> Iterator[Page]:
    with open_dashboard(lab, browser, lab.token) as page:
        yield page
    agent = lab.agents[0]
    for stack in agent.get("/v1/stacks")["items"]:
        if not stack["parent"]:  # a rehearsal's clone goes with its parent
            agent.request("DELETE", f"/v1/stacks/{stack['name']}?force=1", timeout_s=WITHIN_S)
    eventually("no stack is left", lambda: not agent.get("/v1/stacks")["items"], WITHIN_S)


def test_many_replicas_and_a_rehearsal_are_no_problem(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    deploy_healthy(lab, "shop", compose(settings="scale: 7"))
    check = ["web", "sleep", "600"]
    agent.request("PUT", "/v1/stacks/shop", {"compose": compose("exec  counter"), "rehearsal": "only", "check": check})
    eventually("its clone runs", lambda: len(agent.get("/v1/services")["items"]) == 2, WITHIN_S)

    page.reload()

    # Processes have no data plane and no addresses, whose evidence the diagnosis misses.
    verdict = page.get_by_text(re.compile("^(No problems found|The diagnosis is incomplete)"))
    expect(verdict).to_be_visible()
    expect(verdict).not_to_contain_text(re.compile("examined|specify a task"))
    expect(page.locator(".tile")).to_contain_text(["1 of 1", "7 of 7", "1 of 1"])
    check_both_widths(page)
    agent.request("POST", "/v1/stacks/shop/deployments/2/cancel", {})


def test_diagnosis_quotes_the_last_line_and_a_failed_job_is_red(page: Page, lab: Cluster) -> None:
    script = "for n in $$(seq 30); do echo line $$n; done; echo the very last line; exit 1"
    job = "deploy: {mode: replicated-job}, restart: 'no', x-swarmlet: {job: {schedule: '@yearly'}}"
    lab.deploy("blog", compose(script, "deploy: {update_config: {failure_action: continue}}"))
    lab.deploy("cron", f"services: {{report: {{{COMMON}, command: ['false'], {job}}}}}")
    lab.agents[0].request("POST", "/v1/jobs/cron.report/runs", {})

    visit(page, "services/blog.web/diagnosis")
    expect(card(page, "Diagnosis")).to_contain_text("the very last line")
    expect(card(page, "Diagnosis")).not_to_contain_text(re.compile(r"ends with\W+line \d"))
    for path in ("stacks/cron/overview", "jobs"):
        visit(page, path)
        expect(row(page, "cron.report").locator(".badge").first).to_have_class("badge bad")
        check_both_widths(page)


def test_site_without_tasks_is_down_and_its_certificate_is_not_trusted(page: Page, lab: Cluster) -> None:
    worker = f"worker: {{{COMMON}, command: [counter]}}"
    lab.deploy("shop", compose(settings=ROUTED).replace("{web:", f"{{{worker}, web:"))
    visit(page, "stacks")
    expect(card(page, "shop").locator(".badge").first).to_have_text("down")
    expect(card(page, "shop")).to_contain_text("scaled to 0")
    check_both_widths(page)

    pem = a_self_signed_pem("shop.internal")
    lab.agents[0].request("PUT", "/v1/certificates/shop.internal", {"certificate": pem, "key": pem})
    visit(page, "ingress")
    certificate = row(card(page, "Certificates"), "shop.internal")
    expect(certificate).to_contain_text("self-signed")
    expect(certificate.locator(".badge")).to_have_text("not trusted")
    check_both_widths(page)
    check_disabled(button(page, "Enable Let's Encrypt"), "only public domain names")


def test_events_name_each_change_and_its_author(page: Page, lab: Cluster) -> None:
    deploy_healthy(lab, "mail")
    visit(page, "services/mail.web")
    act(page, "Scale", Replicas="2")
    act(page, "Restart")
    visit(page, "stacks/mail/variables")
    act(page, "Add variable", Name="COLOUR")

    visit(page, "events?stack=mail")

    for text in ("scaled", "rolling restart", "COLOUR"):
        expect(page.locator(".event", has_text=text).first).to_contain_text("token-file")
    expect(page.locator(".feed")).to_contain_text("unix:")
    expect(page.locator(".feed")).not_to_contain_text(re.compile(r"unix:\d"))
    check_both_widths(page)


def test_events_have_a_drain_and_its_end(page: Page, lab: Cluster) -> None:
    lab.agents[0].request("PUT", "/v1/nodes/node1/drain", {})
    lab.agents[0].request("PATCH", "/v1/nodes/node1", {"cordoned": False})

    visit(page, "events")

    for text in ("began to drain node node1", "ended the drain of node node1"):
        expect(page.locator(".event", has_text=text)).to_have_count(1)
    check_both_widths(page)


def test_pasted_variables_reach_the_env_file_and_a_change_is_deployed_with_a_button(page: Page, lab: Cluster) -> None:
    dialog = page.get_by_role("dialog")
    visit(page, "stacks/bank/variables")
    button(page, "Paste .env").click()
    dialog.get_by_label("Contents of the file").fill("COLOUR=red\n")
    button(dialog, "Store").click()
    button(dialog, "Close").click()
    show_plan(page, "bank", compose("echo $$COLOUR $$SIZE.; exec counter", "env_file: .env"))
    button(page, "Deploy").click()
    wait_for(lab, "bank", 1, "healthy")

    visit(page, "stacks/bank/variables")
    act(page, "Add variable", Name="SIZE", Value="large")
    button(row(page, "COLOUR"), "Edit").click()
    dialog.get_by_label("Value").fill("blue")
    button(dialog, "Save").click()
    pending = page.get_by_role("region", name="Changes of variables")
    expect(pending).to_contain_text("2 changes are not deployed: COLOUR, SIZE")
    check_both_widths(page)
    button(page, "Restart").click()
    expect(dialog).to_contain_text("keep their old values")
    button(dialog, "Cancel").click()

    act(page, "Deploy the changes", pending)

    wait_for(lab, "bank", 2, "healthy")
    visit(page, "stacks/bank/logs")
    expect(page.get_by_role("log")).to_contain_text("blue large.")
    expect(pending).to_have_count(0)
    expect(state(page)).to_have_text("healthy")


@pytest.mark.needs("restic")
def test_backup_destination_is_refused_with_the_servers_reason(lab: Cluster, browser: Browser, tmp_path: Path) -> None:
    if reason := backup_servers.why_no_s3():
        pytest.skip(reason)
    with backup_servers.s3_server(tmp_path) as bucket, open_dashboard(lab, browser, lab.token, r"4\d\d|50\d") as page:
        visit(page, "volumes")
        button(page, "Set a backup destination").click()
        dialog = page.get_by_role("dialog")
        dialog.get_by_label(re.compile("^Bucket")).fill(bucket)
        dialog.get_by_label("Access key").fill(backup_servers.ACCESS_KEY)
        dialog.get_by_label("Secret key").fill("mistyped")

        button(dialog, "Set the destination").click()

        expect(dialog.get_by_role("alert")).to_contain_text("signature we calculated does not match")
        expect(dialog.get_by_role("alert")).not_to_contain_text(re.compile("did not respond| --[a-z]"))
