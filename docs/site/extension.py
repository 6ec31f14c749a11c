"""A Sphinx extension that turns links to source files into downloads."""

from __future__ import annotations

from pathlib import Path

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx


def setup(app: Sphinx) -> None:
    app.connect("doctree-read", _link_other_markdown, priority=100)


def _link_other_markdown(app: Sphinx, tree: nodes.document) -> None:
    """MyST takes every Markdown file for a page, including the READMEs of tests."""
    for link in list(tree.findall(addnodes.pending_xref)):
        name = link["reftarget"]
        if name not in app.env.found_docs and Path(app.srcdir, f"{name}.md").is_file():
            link.replace_self(
                addnodes.download_reference("", "", *link.children, reftarget=f"/{name}.md")
            )
