"""Stored domains and programs of earlier releases.

`scripts/keep_release.py` runs `scenario` with a release's own code and saves the result in tests/fixtures/releases.
`stored` opens such a domain, and the tests in tests/totalorder/upgrade continue it with the current code.
"""
