"""Prepares the repository's Markdown files for mdBook. The site has the same paths as the repository."""

import html
import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

FRONT_PAGE = Path("README.md")
INDEX = Path("docs/README.md")
IMAGES = {".png", ".svg"}

LINK = re.compile(r"\[([^\]]+)\]\(([^)\s]+)\)")
# Code is matched too, so that nothing in it is taken for a link.
CODE_OR_TARGET = re.compile(r"^ *```.*?^ *```$|`[^`]+`|\]\((?P<target>[^)\s]+)\)", re.MULTILINE | re.DOTALL)

SOURCE_PAGE = """<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title} - dmux</title>
<style>body {{ font-family: sans-serif; overflow-wrap: anywhere }} pre {{ overflow-x: auto }}</style>
{files}
</html>
"""


class BookError(Exception):
    """The site cannot be built. The message says why."""


@dataclass(frozen=True)
class Chapter:
    """A page in the sidebar, with its path in the repository."""

    title: str
    path: Path


def resolve(page: Path, file: str) -> Path:
    """The path in the repository to which a link on `page` leads."""
    return Path(os.path.normpath(page.parent / file))


def site_path(page: Path) -> Path:
    """The page's path among mdBook's sources. A README becomes the index of its directory."""
    return page.with_name("index.md") if page.name == "README.md" else page


def sidebar(index: str) -> dict[str, list[Chapter]]:
    """The parts of the sidebar: each section of the index, with the pages in the first column of its table."""
    parts = {"": [Chapter("Overview", FRONT_PAGE), Chapter("Contents", INDEX)]}
    for section in index.split("\n## ")[1:]:
        heading, *lines = section.splitlines()
        cells = [line.split("|")[1] for line in lines if line.startswith("|")]
        links = [link for cell in cells for link in LINK.findall(cell)]
        parts[heading] = [Chapter(text[0].upper() + text[1:], resolve(INDEX, file)) for text, file in links]
    return parts


def summary(parts: dict[str, list[Chapter]]) -> str:
    """The sidebar as mdBook's SUMMARY.md."""
    lines = ["# Summary", ""]
    for heading, chapters in parts.items():
        lines += ["", f"# {heading}", ""] if heading else []
        lines += [f"- [{chapter.title}]({site_path(chapter.path)})" for chapter in chapters]
    return "\n".join(lines) + "\n"


def source_page(root: Path, path: Path) -> str:
    """A page that shows a source file, or all files of a directory."""
    files = sorted((root / path).rglob("*")) if (root / path).is_dir() else [root / path]
    shown = (
        f"<h2>{html.escape(str(file.relative_to(root)))}</h2>\n<pre>{html.escape(file.read_text('utf-8'))}</pre>"
        for file in files
        if file.is_file()
    )
    return SOURCE_PAGE.format(title=html.escape(str(path)), files="\n".join(shown))


class Sources:
    """The directory from which mdBook builds the site."""

    def __init__(self, root: Path, directory: Path) -> None:
        self.root = root
        self.directory = directory
        self.parts = sidebar((root / INDEX).read_text("utf-8"))
        self.pages = [chapter.path for chapters in self.parts.values() for chapter in chapters]

    def write(self) -> None:
        """Writes the sidebar, the pages, and the images and source files to which they link."""
        self.new_file(Path("SUMMARY.md")).write_text(summary(self.parts), "utf-8")
        for page in self.pages:
            self.new_file(site_path(page)).write_text(self.with_site_links(page), "utf-8")

    def new_file(self, path: Path) -> Path:
        file = self.directory / path
        file.parent.mkdir(parents=True, exist_ok=True)
        return file

    def with_site_links(self, page: Path) -> str:
        def replace(match: re.Match[str]) -> str:
            target = match["target"]
            if target is None or target.startswith("#") or "://" in target:
                return match[0]
            file, separator, anchor = target.partition("#")
            added = self.add_target(page, resolve(page, file))
            return f"]({os.path.relpath(added, page.parent)}{separator}{anchor})"

        return CODE_OR_TARGET.sub(replace, (self.root / page).read_text("utf-8"))

    def add_target(self, page: Path, target: Path) -> Path:
        """Adds the target of a link on `page` to the site, and returns its path there."""
        if target.is_absolute() or ".." in target.parts or not (self.root / target).exists():
            raise BookError(f"{page} links to {target}, which is not in the repository")
        if target.suffix == ".md":
            if target not in self.pages:
                raise BookError(f"{page} links to {target}, which is not in the sidebar; give it a row in {INDEX}")
            return site_path(target)
        if target.suffix in IMAGES:
            shutil.copyfile(self.root / target, self.new_file(target))
            return target
        shown = target.with_name(f"{target.name}.html")
        self.new_file(shown).write_text(source_page(self.root, target), "utf-8")
        return shown
