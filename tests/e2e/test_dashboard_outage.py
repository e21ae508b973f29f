"""The dashboard while one and two of three servers are off, and afterwards, in Chromium with the process runtime."""

import re

import pytest
from playwright.sync_api import expect

from lab.cluster import cluster
from lab.dashboard import launch_browser
from tests.e2e.test_dashboard_forms import check_fits_phone, open_dashboard
from tests.e2e.test_dashboard_releases import COMMON, compose, deploy_healthy
from tests.system.test_dashboard import card, row, visit

pytestmark = pytest.mark.full

EVERY_MINUTE = "deploy: {mode: replicated-job}, x-swarmlet: {job: {schedule: '* * * * *'}}"
MISSED_WITHIN_MS = 240_000


def test_pages_name_what_is_down_and_remember_it() -> None:
    with cluster(3, "process") as lab, launch_browser() as browser:
        lab.start(timeout_s=90)
        second, third = lab.agents[1:]
        pinned = f"deploy: {{placement: {{constraints: ['node.hostname == {second.name}']}}}}"
        deploy_healthy(lab, "shop", compose(settings=pinned))
        deploy_healthy(lab, "cron", f"services: {{report: {{{COMMON}, command: ['true'], {EVERY_MINUTE}}}}}")

        with open_dashboard(lab, browser, lab.token) as page:
            third.lose_host()
            visit(page, "ingress")
            expect(row(card(page, "Addresses"), third.name).locator(".badge")).to_have_text("down")
            check_fits_phone(page)

            second.lose_host()
            visit(page, "alerts")
            expect(row(page, "quorum-lost").locator(".badge")).to_have_text("firing")
            check_fits_phone(page)
            visit(page, "stacks")
            expect(card(page, "shop").locator(".badge").first).to_have_text("down")
            expect(card(page, "shop")).to_contain_text(second.name)
            check_fits_phone(page)
            visit(page, "")
            problems = card(page, "Problems").get_by_role("article")
            expect(problems).to_have_count(1)
            expect(problems).to_contain_text("shop.web")
            expect(problems).to_have_class(re.compile("bad"))
            check_fits_phone(page)
            visit(page, "jobs")
            job = row(page, "cron.report")
            expect(job.locator(".badge").first).to_have_text("blocked")
            expect(job.locator("[data-title='Next run']")).to_have_text("–")
            expect(job).to_contain_text(re.compile(r"\d missed"), timeout=MISSED_WITHIN_MS)
            check_fits_phone(page)

            for agent in (second, third):
                agent.start(lab.addresses[:3])
            visit(page, "alerts?all=1")
            expect(row(page, "quorum-lost").locator(".badge")).to_have_text("resolved", timeout=MISSED_WITHIN_MS)
            check_fits_phone(page)
            visit(page, "events?kind=node")
            for text in (second.name, third.name, "quorum"):
                expect(page.locator(".feed")).to_contain_text(text)
            check_fits_phone(page)
