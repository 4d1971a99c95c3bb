"""Control keys are read only from files and are never displayed. Also tests `totalorder control-key`."""

import traceback
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from totalorder.cli.app import build_app
from totalorder.config import load_settings, make_settings
from totalorder.errors import SettingsError
from totalorder.sequencer.wire.key_pairs import SecretKey
from totalorder.sequencer.wire.signing import Signer, key_of
from totalorder.settings.control_keys import read_keys, read_signatures
from totalorder.streaming.source.settings import SourceSettings

KEY, OTHER = "k3y" * 20, "0ther" * 12


def written(folder: Path, *lines: str) -> str:
    path = folder / "keys"
    path.write_text("\n".join(lines))
    return str(path)


def test_a_file_has_a_key_a_line(tmp_path: Path) -> None:
    path = written(tmp_path, "# the new one", OTHER, "", f"  {KEY}  ")
    assert read_keys(path) == (OTHER, KEY)
    signatures = read_signatures(path, "d")
    assert signatures is not None
    assert signatures.keys == (OTHER, KEY)
    assert read_signatures(None, "d") is None


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "has no key"),
        (b"# only words\n", "has no key"),
        (b"short-secret\n", "32 to 512"),
        (b"k" * 40 + b" secret\n", "32 to 512"),
        ("schlüsselsecret".encode(), "is not text"),
        pytest.param(b"k" * 1_000_001, "more than 1,000,000 bytes", id="large"),
        pytest.param((b"k" * 32 + b"\n") * 1_001, "Too many keys: there are 1001, and the limit is 1000", id="many"),
        (b"billing:ed25519-public-" + b"0f" * 32, "there are only public keys"),
    ],
)
def test_invalid_key_file_is_refused_without_showing_its_content(tmp_path: Path, content: bytes, why: str) -> None:
    path = tmp_path / "keys"
    path.write_bytes(content)
    with pytest.raises(SettingsError, match=why) as caught:
        read_signatures(str(path), "d")
    assert str(path) in str(caught.value)
    assert "secret" not in "".join(traceback.format_exception(caught.value))
    with pytest.raises(SettingsError, match="No such file"):
        read_signatures(str(tmp_path / "none"), "d")


def test_settings_have_the_place_of_the_keys_and_never_the_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = written(tmp_path, KEY)
    monkeypatch.setenv("TOTALORDER_CONTROL_KEY_FILE", path)
    settings = load_settings(None, {"topics": "a", "checkpoint_dir": str(tmp_path)})
    assert settings.control_key_file == path
    told = SourceSettings.of(settings, str(tmp_path))
    assert told.control_key_file == path
    assert KEY not in repr(settings) + told.encode()
    assert make_settings(topics=["a"], checkpoint_dir="c").control_key_file is None


def invoke(*words: str) -> Result:
    return CliRunner().invoke(build_app(), list(words))


def test_the_command_prints_the_key_of_an_id(tmp_path: Path) -> None:
    path = written(tmp_path, KEY, OTHER)
    done = invoke("control-key", "billing", "--domain", "shop", "--control-key-file", path)
    assert done.output.strip() == key_of(KEY, domain="shop", signer="billing")
    for words, why in (
        (["/retire", "--control-key-file", path], "Invalid subscriber id"),
        (["billing"], "--control-key-file is missing"),
        (["billing", "--domain", "a b", "--control-key-file", path], "domain"),
    ):
        failed = invoke("control-key", *words).exception
        assert isinstance(failed, SettingsError)
        assert why in str(failed)
        assert KEY not in str(failed)


def test_the_command_makes_a_pair_and_prints_only_what_the_job_needs(tmp_path: Path) -> None:
    own = tmp_path / "billing-key"
    public = invoke("control-key", "billing", "--new-pair", str(own)).output.strip()
    (secret,) = read_keys(str(own))
    assert own.stat().st_mode & 0o777 == 0o600
    assert secret[-64:] not in public
    assert public in own.read_text()
    signatures = read_signatures(path := written(tmp_path, public, KEY), "shop")
    assert signatures is not None
    assert signatures.hold(b"{}", "billing", Signer(key=secret, domain="shop", signer="billing").sign(b"{}"))
    derived = invoke("control-key", "mail", "--domain", "shop", "--control-key-file", path).output.strip()
    assert derived == key_of(KEY, domain="shop", signer="mail")
    assert invoke("control-key", "billing", "--new-pair", str(tmp_path / "another")).output.strip() != public


@pytest.mark.parametrize(("name", "why"), [("keys", "already exists"), ("none/keys", "cannot be written")])
def test_new_key_pair_never_overwrites_a_file(tmp_path: Path, name: str, why: str) -> None:
    path = written(tmp_path, KEY)
    done = invoke("control-key", "billing", "--new-pair", str(tmp_path / name))
    assert isinstance(done.exception, SettingsError)
    assert why in str(done.exception)
    assert (done.output, read_keys(path)) == ("", (KEY,))


@pytest.mark.parametrize("between", ["\r", "\x0b", "\x0c", "\x1c", "\x1d", "\x1e"])
def test_public_key_line_cannot_smuggle_in_a_control_key(tmp_path: Path, between: str) -> None:
    """`wc -l` counts it as one line, and a terminal hides the text before a carriage return."""
    public = SecretKey(id="billing", raw=b"p" * 32).public.line
    with pytest.raises(SettingsError, match="key 2 is neither"):
        read_signatures(written(tmp_path, KEY, f"{OTHER}{between}{public}"), "d")


def test_lines_may_end_as_on_windows(tmp_path: Path) -> None:
    assert read_keys(written(tmp_path, f"{KEY}\r", f"{OTHER}\r")) == (KEY, OTHER)
