"""Rehearsals of an image that copies its code into its volume, on another node than the leader."""

from pathlib import Path
from typing import Any

import pytest

from lab.published_programs import publish
from lab.upstream import Upstream
from lab.volumes import volume_cluster
from tests.system.databases import Stack, only_on
from tests.system.test_rehearsal_outcomes import rehearse

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]
START = """
for code in /anonymous/code /html/code; do
  if ! cmp -s /usr/src/app/version $code/version; then rm -rf $code; cp -r /usr/src/app $code; fi
done
exec sleep 3600
"""


def test_replaced_code_is_no_loss_unless_it_was_edited(tmp_path: Path) -> None:
    with volume_cluster(None) as lab:
        upstream = Upstream(lab)
        for version in ("1", "2"):
            code = {
                "usr/src/app/version": version.encode(),
                f"usr/src/app/page-{version}.php": f"<?php echo {version};".encode(),
                f"usr/src/app/bundle-{version}.js": version.encode() * 300_000,
            }
            publish(upstream, f"acme/cloud:{version}", START, code, starts=True)
        lab.start(timeout_s=60)
        stack = Stack(lab, "cloud", tmp_path)
        follower = next(agent for agent in lab.agents if agent is not lab.leader())

        def describe(version: int) -> dict[str, Any]:
            web = {"image": f"docker.io/acme/cloud:{version}", "volumes": ["data:/html", "/anonymous"]}
            return {"web": {**web, "stop_grace_period": "0s", "deploy": only_on(follower)}}

        stack.deploy(describe(1), data={})
        stack.shell("web", "test -f /html/code/version; echo Dear Bob > /html/letter")

        untouched = rehearse(stack, describe(2))
        stack.shell("web", "printf edit | dd of=/html/code/bundle-1.js bs=1 seek=10000 conv=notrunc")
        edited = rehearse(stack, describe(2))

    assert untouched["outcome"] == "passed"
    assert [finding["change"] for finding in untouched["findings"]] == ["3 files of the old image replaced"] * 2
    assert edited["risks"] == ["loses-data"]
    assert edited["findings"][0]["change"].startswith("deleted: 1 file, code/bundle-1.js")
