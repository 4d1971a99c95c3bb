"""Headless Chromium for tests of the relay's page and of the JavaScript client."""

import shutil

import pytest
from playwright.sync_api import expect, sync_playwright
from waiting import BOUND_S


@pytest.fixture(scope="module")
def browser():
    executable = shutil.which("chromium") or shutil.which("chromium-browser")
    assert executable, "these tests need Chromium on PATH"
    expect.set_options(timeout=BOUND_S * 1000)
    with sync_playwright() as playwright:
        arguments = ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        yield playwright.chromium.launch(executable_path=executable, args=arguments)


@pytest.fixture
def page(browser):
    """A page. The test fails if a script on it raises an error."""
    errors = []
    with browser.new_context(viewport={"width": 1100, "height": 620}, ignore_https_errors=True) as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        yield page
    assert errors == [], [error.stack or error.message for error in errors]


def expect_rows(page, gs):
    """Wait until the page shows exactly these events, with the newest at the top."""
    expect(page.locator("#events td:first-child")).to_have_text([str(g) for g in reversed(gs)])
