"""The program that manages the records of DNS-01 challenges."""

from pathlib import Path

import pytest

from swarmlet.features.ingress.certificates.dns import DnsChallengeFailed, DnsChallengeRecords
from swarmlet.model.certificates import Challenge, ChallengeType


async def test_a_failure_does_not_quote_the_token_of_the_dns_provider(tmp_path: Path) -> None:
    program = tmp_path / "dns"
    program.write_text("#!/bin/sh\necho 'GET https://dns.example/update?token=hunter2 has failed'; exit 1\n")
    program.chmod(0o755)
    challenge = Challenge.model_construct(name="shop.example", method=ChallengeType.DNS, answer="answer")

    with pytest.raises(DnsChallengeFailed, match=r"token=\(hidden\) has failed"):
        await DnsChallengeRecords(program).create_records([challenge])
