"""Sphinx settings for `make docs`. The source root is the repository, so relative links work in both."""

import sys
from pathlib import Path

import murmura

sys.path.insert(0, str(Path(__file__).parents[2]))

project = "Murmura"
release = murmura.__version__
root_doc = "docs/index"
include_patterns = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docs/**", "deploy/README.md"]
include_patterns += ["protocols/**README.md", "swarm/inputs/data/corpus/README.md"]
exclude_patterns = [".*", "build", "murmura"]
extensions = [
    "docs.site.extension",
    "myst_parser",
    "sphinxcontrib.mermaid",
]

myst_heading_anchors = 4
myst_enable_extensions = ["html_image"]
myst_fence_as_directive = ["mermaid"]

html_theme = "furo"
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_copy_source = False
html_show_copyright = False
