"""The pages that the lab writes have the text that their generators would write today."""

from __future__ import annotations

from tests.lab.bench import measurements, tried_versions


def test_tested_versions_are_those_of_the_json() -> None:
    assert tried_versions.PAGE.read_text("utf-8") == tried_versions.page()


def test_the_measurements_are_those_of_the_json() -> None:
    text = measurements.DOCUMENT.read_text("utf-8")
    assert text == measurements.page(measurements.load())
