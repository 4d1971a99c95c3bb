"""The page at / in headless Chromium."""

import pytest
from playwright.sync_api import expect
from relay_server.browser import browser, expect_rows, page

from totalorder.relay.tokens import generate_keys, sign_token

__all__ = ["browser", "page"]
pytestmark = pytest.mark.slow

MARKUP = '<img src=x onerror="document.title=1">'


def test_the_picker_the_filter_and_pause_continue_from_the_same_position(order, start_relay, page):
    relay = start_relay()
    page.goto(f"{relay.url}/?relay=ws://elsewhere.invalid")
    expect(page.locator("#state")).to_have_text(f"Connected to 127.0.0.1:{relay.port}")
    order.add("orders", {"amount": 1})
    order.add("payments", {"amount": 1})
    expect_rows(page, [1, 2])
    expect(page.locator("#position")).to_have_text("shop/log1/2")

    page.get_by_label("payments").uncheck()
    page.get_by_label("Filter").fill("amount >")
    page.get_by_role("button", name="Apply").click()
    expect(page.get_by_role("alert")).to_contain_text("Invalid filter")
    for topic, amount in (("orders", 1), ("payments", 9), ("orders", 9)):
        order.add(topic, {"amount": amount})
    page.get_by_label("Filter").fill("amount > 5")
    page.get_by_label("Filter").press("Enter")
    expect_rows(page, [1, 2, 5])
    expect(page.get_by_role("alert")).to_be_hidden()

    page.get_by_role("button", name="Pause").click()
    order.add("orders", {"amount": 9})
    expect(page.locator("#state")).to_have_text("Paused")
    page.get_by_role("button", name="Resume").click()
    expect_rows(page, [1, 2, 5, 6])
    page.get_by_label("Start").select_option("earliest")
    expect_rows(page, [5, 6])


def test_event_content_stays_text_and_the_table_is_bounded(order, start_relay, page):
    order.add("orders", count=500)
    order.add(MARKUP, MARKUP.encode(), key=MARKUP.encode())
    order.add("orders", b"\xff", key=b"\xff")
    order.lose(None)
    page.goto(f"{start_relay(topics=None).url}/?start=earliest")
    expect_rows(page, range(304, 504))
    rows = page.locator("#events tr")
    expect(rows.nth(0)).to_contain_text("Deleted from Kafka: offsets 3 to 9")
    expect(rows.nth(1)).to_contain_text("(base64) /w==")
    assert rows.nth(2).locator("td").all_text_contents().count(MARKUP) == 3
    assert (page.locator("img").count(), page.title()) == (0, "totalorder relay")


def test_the_page_shows_values_as_they_are_stored(order, start_relay, page):
    values = ['{"user":1844674407370955161}', '{"b": 1.50, "2": 1e400, "b": -0}', '{\n "id": 9007199254740993\n}']
    for value in values:
        order.add("orders", value.encode())
    page.goto(f"{start_relay().url}/?start=earliest")
    expect_rows(page, [1, 2, 3])
    assert page.locator("#events .value").all_text_contents() == values[::-1]


def test_the_page_of_a_live_relay_does_not_wait_for_stamps(order, start_relay, page):
    order.publish("orders", 1, 2)
    page.goto(f"{start_relay(live=True).url}/")
    expect(page.locator("#events .value")).to_have_text(["2", "1"])
    expect(page.locator("#position")).to_contain_text("shop/log1/0~1e~")


def test_the_page_asks_for_a_token(order, start_relay, page, tmp_path):
    generate_keys(tmp_path / "key.pem", tmp_path / "keys.json")
    order.add("orders")
    order.add("payments")
    page.goto(f"{start_relay(jwks=tmp_path / 'keys.json').url}/?start=earliest")
    page.get_by_label("Token").fill("wrong")
    page.get_by_role("button", name="Connect").click()
    expect(page.get_by_role("alert")).to_contain_text("Invalid token")
    page.get_by_label("Token").fill(sign_token(tmp_path / "key.pem", {"read": ["payments"]}, ttl_s=600))
    page.get_by_role("button", name="Connect").click()
    expect_rows(page, [2])
    expect(page.locator("#picker label")).to_have_text(["payments"])
