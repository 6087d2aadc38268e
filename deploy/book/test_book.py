"""Tests of the sidebar, the rewritten links and the link checker. They need no mdBook."""

import tempfile
import unittest
from pathlib import Path

from links import broken_links
from pages import BookError, Sources

INDEX = """# Manual

| [only in the introduction](guide/a.md) |

## Guides

| page | content |
| --- | --- |
| [First](guide/a.md), [program](../p4/README.md) | before [the front page](../README.md) |
"""


class BookTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def sources(self, guide: str) -> Path:
        self.write({"README.md": "", "docs/README.md": INDEX, "docs/guide/a.md": guide, "p4/README.md": ""})
        Sources(self.root, self.root / "out").write()
        return self.root / "out"

    def test_the_sidebar_has_the_first_column_of_each_section(self) -> None:
        sidebar = (self.sources("") / "SUMMARY.md").read_text()
        self.assertEqual(sidebar.split("# Guides\n\n")[1], "- [First](docs/guide/a.md)\n- [Program](p4/index.md)\n")

    def test_links_are_rewritten_except_in_code(self) -> None:
        code = "`a[1](x)`\n```\nb[2](y)\n```\n"
        out = self.sources(code + "[`p4`](../../p4/README.md#tables)")
        self.assertEqual((out / "docs/guide/a.md").read_text(), code + "[`p4`](../../p4/index.md#tables)")

    def test_a_linked_directory_becomes_a_page_with_its_files(self) -> None:
        self.write({"src/a.p4": "bit<8> a;"})
        out = self.sources("[code](../../src)")
        self.assertEqual((out / "docs/guide/a.md").read_text(), "[code](../../src.html)")
        self.assertIn("bit&lt;8&gt; a;", (out / "src.html").read_text())

    def test_a_link_to_a_missing_or_unlisted_page_is_refused(self) -> None:
        with self.assertRaisesRegex(BookError, "docs/guide/b.md, which is not in the repository"):
            self.sources("[b](b.md)")
        self.write({"docs/guide/b.md": ""})
        with self.assertRaisesRegex(BookError, "not in the sidebar"):
            self.sources("[b](b.md)")

    def test_missing_files_and_headings_are_found(self) -> None:
        links = ["b.html#there", "https://example.org/", "b.html#gone", "c.html"]
        self.write({"a.html": "".join(f'<a href="{link}">' for link in links), "b.html": '<h1 id="there">'})
        expected = ["a.html: b.html#gone leads to no heading", "a.html: c.html leads to no file"]
        self.assertEqual(broken_links(self.root), expected)


if __name__ == "__main__":
    unittest.main()
