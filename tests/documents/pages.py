"""Parses the Markdown pages of the documentation into code blocks, code spans, links and headings."""

import re
import textwrap
from collections import Counter
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
_BLOCK = re.compile(
    r"^(?: *<!-- (?:not run: (?P<reason>(?:(?!-->).)+?)|(?P<mode>fails|repeat)) -->\n+)?"
    r'(?P<indent> *)```(?P<language>\w*)(?: title="(?P<title>[^"\n]*)")?[^\n]*\n'
    r"(?P<code>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
_COMMENT = re.compile(r"<!--.*?-->", re.DOTALL)
_SPAN = re.compile(r"(`+)(.+?)(?<!`)\1(?!`)", re.DOTALL)


class Block(NamedTuple):
    """A fenced code block."""

    language: str
    code: str
    line: int
    """The number of the code's first line in the page."""
    skip_reason: str
    """The reason in the ``<!-- not run: REASON -->`` comment before the block, or an empty string."""
    title: str
    """The file or the terminal to which the block belongs, or an empty string."""
    mode: str
    """``fails`` or ``repeat`` if such a comment precedes the block, or else an empty string."""

    @property
    def source(self) -> str:
        """The code after enough empty lines that an error reports the line number in the page."""
        return "\n" * (self.line - 1) + self.code


class Page:
    """A Markdown page, whose text is that of the file at `path` unless `text` is given."""

    def __init__(self, path: Path, text: str | None = None) -> None:
        self.path = path
        self.text = path.read_text() if text is None else text

    def __str__(self) -> str:
        return self.path.relative_to(ROOT).as_posix().removeprefix("docs/")

    @cached_property
    def blocks(self) -> list[Block]:
        return [
            Block(
                block["language"],
                textwrap.dedent(block["code"]),
                self.text.count("\n", 0, block.start("code")) + 1,
                block["reason"] or "",
                block["title"] or "",
                block["mode"] or "",
            )
            for block in _BLOCK.finditer(self.text)
        ]

    def find_examples(self, language: str) -> list[Block]:
        """Return the blocks in `language` that are not marked as ``not run``."""
        return [block for block in self.blocks if block.language == language and not block.skip_reason]

    def find_block(self, text: str) -> Block:
        """Return the only block that contains `text`."""
        found = [block for block in self.blocks if text in block.code]
        assert len(found) == 1, f"{len(found)} blocks of {self.path.name} contain {text!r}"
        return found[0]

    def find_file_blocks(self, name: str) -> list[Block]:
        """Return the blocks that a reader saves as the file `name`, or adds to it."""
        return [block for block in self.blocks if block.title in (name, f"{name} (continued)")]

    def find_output(self, block: Block) -> str:
        """Return the output that the page shows for `block`, which is the next block."""
        output = self.blocks[self.blocks.index(block) + 1]
        assert output.language == "text", f"no output follows line {block.line} of {self.path.name}"
        return output.code

    @cached_property
    def prose(self) -> str:
        """The text without code blocks and comments."""
        return _COMMENT.sub("", _BLOCK.sub("", self.text))

    @property
    def spans(self) -> list[str]:
        """The distinct code spans, each on one line."""
        spans = (" ".join(span[2].replace(r"\|", "|").split()) for span in _SPAN.finditer(self.prose))
        return list(dict.fromkeys(spans))

    def find_context(self, span: str) -> str:
        """Return the title, and each paragraph that contains a code span together with its heading."""
        title, heading, found = self.prose.partition("\n")[0], "", []
        for paragraph in self.prose.split("\n\n"):
            if paragraph.startswith("#"):
                heading = paragraph
            if f"`{span}`" in " ".join(paragraph.replace(r"\|", "|").split()):
                found += [heading, paragraph]
        return "\n".join([title, *found])

    @property
    def links(self) -> list[str]:
        """The targets of the relative links and images."""
        targets = re.findall(r"\]\(([^)\s]+)\)", _SPAN.sub("", self.prose))
        return [target for target in targets if not re.match(r"\w+:", target)]

    @property
    def anchors(self) -> set[str]:
        """The anchors that MkDocs gives to the headings."""
        headings = re.findall(r"^#+ (.+)$", self.prose, re.MULTILINE)
        plain = (re.sub(r"\]\(.*?\)|[^\w\s-]", "", heading).strip().lower() for heading in headings)
        counts = Counter(re.sub(r"[-\s]+", "-", heading) for heading in plain)
        return {f"{name}_{n}" if n else name for name, count in counts.items() for n in range(count)}

    @property
    def external_names(self) -> set[str]:
        """The names in ``<!-- external names: NAME ... -->`` comments, which z4 does not define."""
        comments = re.findall(r"<!-- external names:(.*?)-->", self.text, re.DOTALL)
        return set(" ".join(comments).replace(",", " ").split())


README = Page(ROOT / "README.md")
PAGES = [README, *map(Page, sorted(DOCS.rglob("*.md")))]
GUIDES = [page for page in PAGES if page.path.parent.name == "how-to" and page.path.stem != "index"]
