"""The federation file, and the text of a position."""

import pytest

from totalorder import Federation, FederationPosition, Position, SettingsError
from totalorder.sites.core.clock import SiteClock
from totalorder.sites.core.position import Cursor

FILE = """
name = "shop"
[sites.us]
rank = 2
domain = "shop-us"
bootstrap_servers = "us.example:9092"
[sites.us.kafka]
security.protocol = "SSL"
[sites.eu]
rank = 1
domain = "shop-eu"
bootstrap_servers = "eu.example:9092"
"""


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "sites.toml").write_text(text)
        return Federation.load(tmp_path / "sites.toml")

    return load


def test_sites_are_in_order_of_rank_with_their_own_settings(load):
    federation = load(FILE)
    assert list(federation.ranks.items()) == [("eu", 1), ("us", 2)]
    assert [site.kafka for site in federation.sites] == [{}, {"security.protocol": "SSL"}]


def test_a_topic_without_a_site_is_at_every_site(load):
    found = load(FILE).topics_by_site(["eu/orders", "stock", "*/a/b", "us/c/d"])
    assert found == {"eu": {"orders", "stock", "a/b"}, "us": {"stock", "a/b", "c/d"}}
    with pytest.raises(SettingsError, match="Unknown site: federation 'shop' has no site 'ue'"):
        load(FILE).topics_by_site(["ue/orders"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (FILE + "[sites.eu]\nrank = 3\n", "Site listed twice: 'eu'"),
        (FILE.replace("shop-us", "shop-eu").replace("us.example", "eu.example"), "Site listed twice: 'eu' and 'us'"),
        (FILE.replace("rank = 2", "rank = 1"), "Duplicate rank"),
        (FILE.replace("rank = 2", 'rank = "2"'), "Invalid rank: site 'us'"),
        (FILE.replace("rank = 2", "rnak = 2"), "Unknown setting: site 'us' has 'rnak'"),
        (FILE.replace("rank = 2", ""), "Missing setting: site 'us' has no rank"),
        (FILE.replace("sites.eu", 'sites."e/u"'), "Invalid site name"),
        (FILE.replace('"shop-eu"', "5"), "Invalid domain: site 'eu'"),
        (FILE.replace("security.protocol", "security.protocl"), r"\(site 'us'\)"),
        ('name = "shop"\nsites = 3', "Invalid sites"),
        ('name = "shop"\n[sites]', "Invalid number of sites"),
        ("name: shop", "is not TOML"),
    ],
)
def test_a_bad_file_is_refused_by_name(load, text, message):
    with pytest.raises(SettingsError, match=message):
        load(text)


def test_the_text_of_a_position_is_stable():
    cursors = (Cursor("eu", "0a1b2c", 42, 255, 256, 1), Cursor("us", "ffffff", -1, 0))
    position = FederationPosition("shop", 256, 1, 42, 255, cursors)
    assert str(position) == "shop@1.100.1.2a.ff/eu.0a1b2c.2a.ff.100.1/us.ffffff.-1.0.0.0"
    assert FederationPosition.parse(str(position)) == position
    assert position < position.after("eu", 43)
    with pytest.raises(SettingsError, match="another federation"):
        assert position < FederationPosition("other", 0, 0, 0, 0, ())


@pytest.mark.parametrize(
    "text",
    [str(Position("d", "log", 3)), "", "shop@2.1.1.1.1", "shop@1.1.1.1.1" + "/eu.000000.1.1.1.1" * 2, None],
)
def test_other_text_is_no_position(text):
    with pytest.raises(SettingsError, match="Invalid position"):
        FederationPosition.parse(text)


def test_a_clock_moves_only_if_it_is_running_and_behind():
    clock = SiteClock()
    clock.note(5_000, now_ms=100)
    clock.note(5_100, now_ms=900)  # read late, which says nothing about the clock
    assert [clock.behind_ms(other, now_ms=1_000) for other in (5_000, 5_903, 6_900)] == [0, 0, 1_000]
    assert clock.behind_ms(10**12, now_ms=9_000) == 0
