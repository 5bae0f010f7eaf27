"""The pages that the lab writes have the text that their generators would write today."""

from __future__ import annotations

import json

from tests.lab.bench import measurements, tried_versions


def test_tested_versions_are_those_of_the_json() -> None:
    results = json.loads(tried_versions.RESULTS.read_text("utf-8"))
    assert tried_versions.PAGE.read_text("utf-8") == tried_versions.page(results)


def test_the_measurements_are_those_of_the_json() -> None:
    text = measurements.DOCUMENT.read_text("utf-8")
    assert text == measurements.page(measurements.load())
    assert measurements.CAMPAIGNS_HEADING in text
