"""How Sphinx makes a site of docs/: `make docs`."""

from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx

project = "nodeagent"
extensions = ["myst_parser", "sphinx_copybutton"]
exclude_patterns = ["requirements.txt"]
smartquotes_action = "qe"  # and no dashes: --hosts is an option
html_theme = "furo"
html_title = "nodeagent"
html_show_copyright = False
html_copy_source = False
html_static_path = ["site"]
html_css_files = ["narrow.css"]
html_js_files = ["columns.js"]
myst_heading_anchors = 3  # as GitHub makes them

# A block with prompts gives its commands alone, and one of text is output: it has no button.
copybutton_prompt_text = "$ "
copybutton_line_continuation_character = "\\"
copybutton_here_doc_delimiter = "END"
copybutton_copy_empty_lines = False
copybutton_selector = "div:not(.highlight-text) > div.highlight > pre"


def colour_commands(_app: Sphinx, page: nodes.document) -> None:
    """Pygments would show a `console` block without prompts as if it were all output."""
    for block in page.findall(nodes.literal_block):
        has_prompt = any(line.startswith("$ ") for line in block.astext().splitlines())
        if block.get("language") == "console" and not has_prompt:
            block["language"] = "bash"


def link_to_the_front_page(_app: Sphinx, _page: str, text: list[str]) -> None:
    """On the site, the README is the front page."""
    text[0] = text[0].replace("](../README.md", "](index.md")


def link_from_the_front_page(_app: Sphinx, _file: Path, _page: str, text: list[str]) -> None:
    """CONTRIBUTING.md is not a page of the site, so it is offered as a file."""
    text[0] = text[0].replace("](CONTRIBUTING.md", "](path:../CONTRIBUTING.md")


def setup(app: Sphinx) -> None:
    app.connect("source-read", link_to_the_front_page)
    app.connect("include-read", link_from_the_front_page)
    app.connect("doctree-read", colour_commands)
