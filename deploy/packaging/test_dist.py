"""Tests the parts of `make dist` that need no release build."""

import subprocess
import tarfile
import tempfile
import unittest
from pathlib import Path

import dist
import licenses


class Dist(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def write(self, name, text):
        file = self.directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def crate(self, name):
        return licenses.Crate(name, "1.0.0", "MIT", ["The authors"], self.directory / name)

    def test_versions_of_glibc_are_compared_as_numbers(self):
        listing = "Name: GLIBC_2.9  Flags\nName: GLIBC_2.17  Flags\nName: GLIBC_2.2.5  Flags\nName: GCC_4.2.0  Flags"
        self.assertEqual(dist.newest_glibc(listing), (2, 17))

    def test_a_binary_of_this_system_needs_too_new_a_glibc(self):
        listing = dist.output_of("readelf", "--version-info", "/bin/ls")
        self.assertGreater(dist.newest_glibc(listing), dist.OLDEST_GLIBC)

    def test_a_listing_without_versions_is_refused(self):
        self.assertRaises(dist.DistError, dist.newest_glibc, "No version information found in this file.")

    def test_sha256sum_accepts_the_checksums_until_a_file_changes(self):
        file = self.write("dmux.deb", "package")
        dist.write_checksums(self.directory)

        def check():
            return subprocess.call(["sha256sum", "--check", "--status", "SHA256SUMS"], cwd=self.directory)

        self.assertEqual(check(), 0)
        file.write_text("another package")
        self.assertEqual(check(), 1)

    def test_the_archive_has_the_files_of_the_package_in_one_directory(self):
        control = "Package: dmux\nVersion: 1\nArchitecture: all\nMaintainer: nobody\nDescription: test\n"
        self.write("tree/DEBIAN/control", control).parent.chmod(0o755)
        self.write("tree/usr/bin/dmux", "binary").chmod(0o755)
        package = self.directory / "dmux_1.2.3-1_arm64.deb"
        dist.output_of("dpkg-deb", "--build", self.directory / "tree", package)

        dist.build_archive(package)

        with tarfile.open(self.directory / "dmux_1.2.3-1_arm64.tar.gz") as archive:
            binary = archive.getmember("dmux_1.2.3-1_arm64/bin/dmux")
        self.assertEqual((binary.mode, binary.uid), (0o755, 0))

    def test_a_licence_stands_once_with_all_its_crates(self):
        self.write("one/LICENSE-MIT", "the shared text")
        self.write("two/license.md", "the shared text\n")
        self.write("two/bundled/COPYING", "the text of a bundled library")

        document = licenses.document([self.crate("one"), self.crate("two")])

        self.assertEqual(document.count("the shared text"), 1)
        self.assertIn("one 1.0.0\ntwo 1.0.0\n", document)
        self.assertIn("the text of a bundled library", document)

    def test_a_crate_without_a_text_is_listed_with_its_licence_and_authors(self):
        self.write("bare/src/lib.rs", "")
        self.assertRegex(licenses.document([self.crate("bare")]), r"(?s)bare 1\.0\.0.*under MIT.*The authors")

    def test_only_linked_crates_of_others_are_listed(self):
        names = {crate.name for crate in licenses.linked_crates(dist.ROOT, "x86_64-unknown-linux-gnu")}
        self.assertLessEqual({"tokio", "ring", "libmimalloc-sys"}, names)
        self.assertFalse({"dmux-wire", "proptest", "serde_derive"} & names)


if __name__ == "__main__":
    unittest.main()
