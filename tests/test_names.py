"""A class's name is taken once in the whole package, so that a search finds one thing."""

import re
from collections import defaultdict
from pathlib import Path

import swarmlet

PACKAGE = Path(swarmlet.__file__).parent


def test_no_two_public_classes_have_one_name() -> None:
    places = defaultdict(list)
    for file in PACKAGE.rglob("*.py"):
        for name in re.findall(r"^class ([A-Z]\w*)", file.read_text(), re.MULTILINE):
            places[name].append(str(file.relative_to(PACKAGE)))

    assert len(places) > 500
    assert {name: files for name, files in places.items() if len(files) > 1} == {}
