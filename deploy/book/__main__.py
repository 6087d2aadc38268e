"""Builds the manual as a site with a sidebar and a search, and checks its links: `make book`.

The sidebar comes from the tables of docs/README.md. Requires mdBook on PATH, or else micromamba, which then installs
mdBook from conda-forge into target/.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from links import broken_links
from pages import BookError, Sources

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# Other series have other keys in book.toml.
MDBOOK_SERIES = "0.5"


def find_or_install_mdbook() -> Path:
    if on_path := shutil.which("mdbook"):
        version = subprocess.run([on_path, "--version"], capture_output=True, text=True, check=True).stdout
        if version.startswith(f"mdbook v{MDBOOK_SERIES}."):
            return Path(on_path)

    prefix = ROOT / "target" / f"mdbook-{MDBOOK_SERIES}"
    installed = prefix / "bin" / "mdbook"
    if not installed.exists():
        if not shutil.which("micromamba"):
            raise BookError(
                f"neither mdBook {MDBOOK_SERIES} nor micromamba is on PATH; "
                f"run `cargo install --locked mdbook --version '^{MDBOOK_SERIES}'`"
            )
        # An interrupted installation leaves a directory that micromamba refuses.
        shutil.rmtree(prefix, ignore_errors=True)
        create = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(prefix), "--channel", "conda-forge"]
        subprocess.run([*create, f"mdbook={MDBOOK_SERIES}"], check=True)
    return installed


def build(site: Path) -> None:
    # mdBook empties the directory. It writes .nojekyll into each site.
    is_ours = (site.name == "book" and site.is_relative_to(TARGET.resolve())) or (site / ".nojekyll").exists()
    if not is_ours and site.exists() and any(site.iterdir()):
        raise BookError(f"{site} has other files than an earlier site; name an empty directory")

    mdbook = find_or_install_mdbook()
    with tempfile.TemporaryDirectory(prefix="dmux-book-") as book:
        for name in ("book.toml", "manual.css"):
            shutil.copy(HERE / name, book)
        Sources(ROOT, Path(book, "src")).write()
        command: list[str | Path] = [mdbook, "build", book, "--dest-dir", site]
        environment = {**os.environ, "MDBOOK_LOG": "warn"}
        done = subprocess.run(command, env=environment, stderr=subprocess.PIPE, text=True, check=False)

    # A warning fails the build too, because it means lost text, such as a <NAME> that was taken for an HTML tag.
    if done.returncode or done.stderr:
        raise BookError(f"mdBook reports:\n{done.stderr}")
    if broken := broken_links(site):
        raise BookError("\n".join(["the site has broken links:", *broken]))


def main() -> int:
    parser = argparse.ArgumentParser(prog="deploy/book", description=__doc__)
    parser.add_argument("--out", type=Path, default=TARGET / "book", metavar="DIR", help="default: target/book")
    site = parser.parse_args().out.resolve()
    try:
        build(site)
    except (BookError, OSError, subprocess.CalledProcessError) as error:
        print(f"book: {error}", file=sys.stderr)
        return 1
    print(f"The manual is in {site / 'index.html'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
