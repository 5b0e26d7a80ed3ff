"""Tests that `run.py --list` finds every measurement, and that the harness depends on no script."""

import ast
import re
import sys
from pathlib import Path

import pytest
import run

from harness import ANALYSIS, CHECKOUT
from harness.listing import USER_SCRIPTS, bench_scripts
from harness.tables.catalog import BENCHMARKS

SCRIPTS = [*ANALYSIS.glob("*.py"), *bench_scripts()]
TOP_PAGES = "README", "ARCHITECTURE", "ALGORITHM"


def imported_packages(path: Path) -> set[str]:
    """Return the first names of a file's absolute imports, including those inside functions."""
    modules = []
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            modules.append(node.module)
    return {module.partition(".")[0] for module in modules}


def test_neither_the_harness_nor_a_script_imports_a_script() -> None:
    """Then a script can be deleted as soon as it has answered its question."""
    script_names = {path.stem for path in SCRIPTS} | {"bench", "programs"}
    files = [*(ANALYSIS / "harness").rglob("*.py"), *SCRIPTS]
    assert {path: found for path in files if (found := imported_packages(path) & script_names)} == {}
    assert [table.module for table in BENCHMARKS.values() if not table.module.startswith("harness.")] == []


def test_list_says_what_each_table_and_script_measures(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["run.py", "--list"])
    run.main()
    described = re.findall(r"^  (\S+) +\S.*$", capsys.readouterr().out, re.MULTILINE)
    assert described == [*USER_SCRIPTS, "quick", *BENCHMARKS, *(path.name for path in bench_scripts())]


def test_bench_holds_the_scripts_that_are_cited_and_no_others() -> None:
    """A script stays only while a page or a comment of the product rests on its measurement."""
    pages = [*CHECKOUT.glob("docs/**/*.md"), *(CHECKOUT / f"{name}.md" for name in TOP_PAGES)]
    files = [*pages, ANALYSIS / "RESULTS.md", *CHECKOUT.glob("gossip/**/*.py")]
    cited = {name for path in files for name in re.findall(r"bench/(\w+\.py)", path.read_text(encoding="utf-8"))}
    assert cited == {path.name for path in bench_scripts()}


def test_every_name_that_a_benchmark_patches_is_in_the_product() -> None:
    """A patch of a renamed method fails only when its cell is measured, which may be a release later."""
    sources = "".join(path.read_text(encoding="utf-8") for path in ANALYSIS.rglob("*.py"))
    patched = set(re.findall(r'patch\.object\([\w.]+, "(\w+)"', sources))
    product = "".join(path.read_text(encoding="utf-8") for path in CHECKOUT.glob("gossip/**/*.py"))
    assert patched and {name for name in patched if name not in product} == set()
