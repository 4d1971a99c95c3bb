"""Errors in a properties file name the line, and quote no value."""

import pytest

from totalorder.errors import SettingsError
from totalorder.kafka.properties import read_properties


def test_a_malformed_escape_is_reported_without_the_value(tmp_path):
    path = tmp_path / "client.properties"
    path.write_bytes(b"a.b=1\r\n# comment\r\nc.d=x\\\n  y\nsasl.password=top\\usecret\n")

    with pytest.raises(SettingsError, match="line 5 has") as raised:
        read_properties(path)

    assert "secr" not in str(raised.value)
