"""The manual teaches one way to write a service, and its excerpts come from programs that other tests run."""

import ast
import re
import shlex
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", *DOCS.glob("*.md"), *DOCS.glob("guides/*.md"), *DOCS.glob("operations/*.md")]
FILES = {str(path.relative_to(ROOT)): path for path in sorted([*PAGES, *DOCS.glob("cookbook/*.py")])}
EXCERPT = re.compile(r"is from \[[^]]+\]\(([^)]+\.py)\)[^`]*```python\n(.*?)```", re.DOTALL)
BY_STAMPS: dict[str, str] = {}
"""The files whose Subscribers need stamps, each with the reason."""


def blocks(path: Path, language: str) -> list[str]:
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".py":
        return [text] if language == "python" else []
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def constructions(code: str) -> list[tuple[str, dict[str | None, str]]]:
    """Return the class and the keyword arguments of each Subscriber and Reader, with `**options` expanded."""
    if not re.search(r"to\.(Async)?(Subscriber|Reader)\(", code):
        return []
    nodes = list(ast.walk(ast.parse(code)))
    assigned = {ast.unparse(node.targets[0]): node.value for node in nodes if isinstance(node, ast.Assign)}

    found = []
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        if name := re.fullmatch(r"to\.(?:Async)?(Subscriber|Reader)", ast.unparse(call.func)):
            given = {word.arg: ast.unparse(word.value) for word in call.keywords}
            if isinstance(options := assigned.get(given.get(None, "")), ast.Dict):
                given |= dict(zip(map(ast.literal_eval, options.keys), map(ast.unparse, options.values), strict=True))
            found.append((name[1], given))
    return found


@pytest.mark.parametrize("name", FILES)
def test_examples_are_live_and_choose_where_to_start(name: str) -> None:
    for code in blocks(FILES[name], "python"):
        for kind, given in constructions(code):
            if given.get("live") != "True":
                assert name in BY_STAMPS or (kind == "Reader" and "until" in given), code
                continue
            assert not re.search(r"\bevent\.(g|n|entries)\b", code), code
            assert kind == "Reader" or given.keys() & {"initial", "start"}, code


@pytest.mark.parametrize("name", ["README.md", "docs/quickstart.md"])
def test_the_first_pages_subscribe_live_and_use_the_automatic_trigger(name: str) -> None:
    lines = "".join(blocks(FILES[name], "sh")).splitlines()
    for line in lines:
        if line.startswith("totalorder subscribe"):
            assert {"--live", "--initial"} <= set(shlex.split(line))
    (job,) = (line for line in lines if line.startswith(("totalorder sequence", "spark-submit")))
    assert "--trigger-ms auto" in job


def test_each_line_of_an_excerpt_is_in_the_program_that_it_cites() -> None:
    excerpts = [(page, *found) for page in PAGES for found in EXCERPT.findall(page.read_text(encoding="utf-8"))]
    assert excerpts
    for page, link, excerpt in excerpts:
        program = iter(line.strip() for line in (page.parent / link).read_text(encoding="utf-8").splitlines())
        for line in map(str.strip, excerpt.splitlines()):
            if line not in ("", "..."):  # `in` consumes the iterator, which also checks the order
                assert any(each == line or each.startswith(f"{line}  #") for each in program), f"{page}: {line}"


def test_the_readme_has_a_service_and_the_quick_starts_program() -> None:
    """tests/deployment/test_install.py runs both."""
    service, program = blocks(FILES["README.md"], "python")
    assert program in blocks(FILES["docs/quickstart.md"], "python")
    assert "to.Service(" in service  # it is live and has a store by default


def test_the_readme_stays_short() -> None:
    assert len(FILES["README.md"].read_text(encoding="utf-8").split()) <= 1_235
