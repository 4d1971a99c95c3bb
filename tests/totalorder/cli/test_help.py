"""Help is grouped, fits 80 columns and shows the real defaults."""

import re

import pytest
import typer

from totalorder.cli.app import build_app, main


@pytest.fixture(scope="module")
def contexts():
    """Every command's context, by its words. An 80-column terminal gives help a width of 78."""

    def walk(words, context):
        yield words, context
        for name, command in getattr(context.command, "commands", {}).items():
            yield from walk(f"{words} {name}".strip(), typer.Context(command, info_name=name, parent=context))

    return dict(walk("", typer.Context(typer.main.get_command(build_app()), info_name="totalorder", terminal_width=78)))


@pytest.fixture(scope="module")
def helps(contexts):
    return {words: context.get_help() for words, context in contexts.items()}


def sections(text):
    return dict(re.findall(r"^(\w.*):\n((?:  .*\n?)+)", text, re.M))


def test_no_summary_is_cut_off_at_80_columns(contexts, helps):
    for words, context in contexts.items():
        assert max(map(len, helps[words].splitlines())) <= 80, words
        for name, command in getattr(context.command, "commands", {}).items():
            assert f" {name} {command.get_short_help_str(1000)}" in " ".join(helps[words].split())


def test_every_top_level_command_has_a_group_and_one_line(contexts, helps):
    found = sections(helps[""])
    del found["Options"]
    assert "Commands" not in found, "add the command to COMMAND_GROUPS"
    names = [line.split()[0] for line in "".join(found.values()).splitlines()]
    assert names[0] == "dev"
    assert sorted(names) == sorted(contexts[""].command.commands)


def test_long_commands_group_their_flags_with_the_common_ones_first(helps):
    for words, text in helps.items():
        for title, rows in sections(text).items():
            assert len(re.findall(r"^  -", rows, re.M)) <= 14, (words, title)
    first = next(iter(sections(helps["sequence"]).values()))
    assert all(flag in first for flag in ("--domain", "--topics", "--checkpoint-dir"))


def test_an_error_names_the_flag_and_not_the_setting(capsys, tmp_path):
    with pytest.raises(SystemExit, match="2"):
        main(["sequence", "--topics=a", f"--checkpoint-dir={tmp_path}", "--sample-interval-ms=-1"])
    assert capsys.readouterr().err.startswith("totalorder: --sample-interval-ms: ")


@pytest.mark.parametrize("words", ["sequence --shards 2", "sequence --reading-tasks=2", "recover --shards=1"])
def test_a_removed_flag_says_to_remove_it(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
    assert re.search(r"Setting was removed: --(shards|reading-tasks)\. .*Remove it", capsys.readouterr().err)


def test_reshard_shows_no_default_for_its_required_flag(helps):
    def notes(words):
        return re.findall(r"\[(\w+)", re.search(r"^  --stamps-partitions <.*(\n   .*)*", helps[words], re.M)[0])

    assert (notes("reshard"), notes("recover")) == (["required"], ["default"])


def test_help_is_the_same_when_it_is_shown_again(contexts, helps):
    assert {words: context.get_help() for words, context in contexts.items()} == helps


def test_no_option_shows_two_defaults(helps):
    for words, text in helps.items():
        for row in re.findall(r"^  -.*(?:\n   .*)*", text, re.M):
            assert row.lower().count("default:") <= 1, (words, row)


@pytest.mark.parametrize(
    ("words", "flag", "default"),
    [
        ("sequence", "--max-events-per-batch", "chosen per batch"),
        ("export", "--replication-factor", "3, or the number of brokers if lower"),
    ],
)
def test_no_number_is_shown_as_the_default_if_passing_it_would_change_the_behaviour(helps, words, flag, default):
    row = " ".join(re.search(rf"^  {flag} .*(\n   .*)*", helps[words], re.M)[0].split())
    assert re.findall(r"\[default: (.*?)\]", row) == [default]
