"""MkDocs hooks that resolve links to files outside ``docs/``, render callouts and rank search results.

Pages use relative links, so that they also work in the repository. The site includes each file that such a
link points to: the Markdown files in `PROJECT_PAGES` as pages, and all other files as plain text.
"""

import posixpath
import re
import textwrap
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
PROJECT_PAGES = {
    "CHANGELOG.md": "project/changelog.md",
    "CONTRIBUTING.md": "project/contributing.md",
    "SECURITY.md": "project/security.md",
    "raftcore/README.md": "project/raftcore.md",
    "tests/README.md": "project/tests.md",
}
"""The site's path for each Markdown file outside ``docs/`` that is published as a page."""
_RELATIVE_LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+(?=(?:#[^)\s]*)?\))")
_CALLOUT = re.compile(
    r"^(?P<indent> *)> \*\*(?P<kind>Warning|Note):\*\* (?P<body>.*\n(?:(?P=indent)>.*\n)*)", re.MULTILINE
)
_SEARCH_BOOSTS = {
    r"reference/(cli|python|rpcs)\.md": 0.2,
    r"project/.*|how-to/(extend|release)-z4\.md|(benchmarks|verification)\.md": 0.2,
    r"concepts/(architecture|decisions|raft|storage)\.md|.*index\.md": 0.2,
    r"how-to/.*|install\.md|concepts/(guarantees|how-z4-works|tasks)\.md": 3.0,
}
"""The weight of the pages that match each pattern. The first match applies.

Without weights, the thousands of short entries of the generated reference outrank the guides.
"""
_SEARCH_KEYWORDS = {
    "how-to/delay-move-and-cancel-tasks.md": ["cancel"],
    "how-to/schedule-recurring-tasks.md": ["periodic"],
    "how-to/secure-a-cluster.md": ["TLS"],
    "how-to/use-the-command-line.md": ["pause"],
    "how-to/write-typed-tasks.md": ["result"],
}
"""Words that always lead to a page. Add one only if a better title cannot do that."""


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Set the page's weight and keywords in the search, and turn its labeled block quotes into admonitions.

    The pages have neither front matter nor admonitions, because the repository would show them as text.
    """
    for pattern, boost in _SEARCH_BOOSTS.items():
        if re.fullmatch(pattern, page.file.src_uri):
            page.meta["search"] = {"boost": boost}
            break
    if keywords := _SEARCH_KEYWORDS.get(page.file.src_uri):
        page.meta["tags"] = keywords
    return _CALLOUT.sub(_format_admonition, markdown)


def _format_admonition(callout: re.Match[str]) -> str:
    body = re.sub(r"(?m)^ *> ?", "", callout["body"])
    admonition = f"!!! {callout['kind'].lower()}\n\n{textwrap.indent(body, '    ')}"
    return textwrap.indent(admonition, callout["indent"])


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the project pages, and rewrite the links of every page."""
    for origin, uri in PROJECT_PAGES.items():
        files.append(File.generated(config, uri, abs_src_path=str(ROOT / origin)))
    origins = {uri: origin for origin, uri in PROJECT_PAGES.items()}
    sources: set[str] = set()
    for page in files.documentation_pages():
        uri = page.src_uri
        page.content_string = _rewrite_links(
            page.content_string, origins.get(uri, f"docs/{uri}"), uri, sources
        )
    for source in sorted(sources):
        # The byte order mark makes browsers decode the file as UTF-8.
        content = (ROOT / source).read_text(encoding="utf-8").encode("utf-8-sig")
        files.append(File.generated(config, _find_site_path(source), content=content))
    return files


def _rewrite_links(text: str, origin: str, uri: str, sources: set[str]) -> str:
    """Return `text` with its links relative to `uri`, and add the linked source files to `sources`.

    Raises:
        PluginError: If a link does not point to a file.
    """

    def rewrite(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(origin), link[0]))
        if not (ROOT / target).is_file():
            raise PluginError(f"{origin} links to {link[0]}, which is not a file")
        if not target.startswith("docs/") and target not in PROJECT_PAGES:
            sources.add(target)
        return posixpath.relpath(_find_site_path(target), posixpath.dirname(uri) or ".")

    # The odd parts are code blocks, whose content is not a link.
    parts = re.split(r"(```.*?```)", text, flags=re.DOTALL)
    parts[::2] = [_RELATIVE_LINK.sub(rewrite, part) for part in parts[::2]]
    return "".join(parts)


def _find_site_path(path: str) -> str:
    """Return the site's path for a file, given its path in the repository."""
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return PROJECT_PAGES.get(path) or f"source/{path.lstrip('.')}.txt"
