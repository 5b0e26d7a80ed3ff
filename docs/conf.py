"""Sphinx's settings for `make docs`.

The source folder is the whole checkout, so relative links work alike on the site and in plain files. Pages hold no
Sphinx directives: the hooks below add the navigation and the generated reference.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sphinx.application import Sphinx
from sphinx.ext.autodoc.mock import mock

sys.path.insert(0, str(Path(__file__).parent))

import code_reference

import gossip

project = "gossip"
release = gossip.__version__
extensions = ["myst_nb", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**.md", "analysis/*.md", "analysis/notebooks/*.ipynb", "datasets/*.md", "deploy/*.md"]
exclude_patterns = [".*", "build", "runs"]

nb_execution_mode = "off"  # notebooks appear with their stored outputs
nb_code_prompt_show = "Show the code"
nb_code_prompt_hide = "Hide the code"
myst_heading_anchors = 4
smartquotes = False  # it would turn --option into a dash
default_role = "literal"
autodoc_mock_imports = ["torch", "keras"]
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
napoleon_numpy_docstring = False
napoleon_use_ivar = True  # otherwise a name under "Attributes:" may be documented twice
maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"gossip {release}"
html_show_copyright = False
html_copy_source = False
html_static_path = ["site.css"]
html_css_files = ["site.css"]


def navigation(index: str) -> Iterator[str]:
    """Yield a hidden toctree for each section of the index, with the pages that the section lists."""
    for section in index.split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.(?:md|ipynb)\)", section, re.MULTILINE)
        entries = "\n".join(f"{title} <{target}>" for title, target in links)
        yield f"```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{entries}\n```"


def extend_page(app: Sphinx, name: str, source: list[str]) -> None:
    """Append the navigation to the index, and the generated text to the reference pages."""
    parts = [source[0]]
    if name == root_doc:
        parts += navigation(source[0])
    elif name == "docs/reference/thresholds":
        parts += code_reference.thresholds()
    elif name == "docs/reference/api":
        with mock(autodoc_mock_imports):
            parts += code_reference.api()
    source[0] = "\n\n".join(parts)


def skip_tuple_field(app: Sphinx, what: str, name: str, member: Any, skip: bool, options: Any) -> bool | None:
    """Skip the fields of named tuples. Their docstrings are placeholders, and a table lists them instead."""
    return True if str(member.__doc__).startswith("Alias for field") else None


def write_start_page(app: Sphinx, error: Exception | None) -> None:
    redirect = f'<!doctype html><title>gossip</title><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
    Path(app.outdir, "index.html").write_text(redirect, encoding="utf-8")


def setup(app: Sphinx) -> None:
    app.connect("source-read", extend_page)
    app.connect("autodoc-skip-member", skip_tuple_field)
    app.connect("build-finished", write_start_page)
