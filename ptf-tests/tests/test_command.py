"""The plain `ptf` command, where run.py does not use it: without ports, and in a checkout that has no stubs yet."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from ptf.base_tests import BaseTest

from dmuxtest.parameters import ROOT


class AFreshCheckoutListsItsTests(BaseTest):
    def runTest(self):
        with tempfile.TemporaryDirectory(prefix="dmux-ptf-") as checkout:
            for name in ("ptf-tests", "proto", "bmv2-configs"):
                shutil.copytree(ROOT / name, Path(checkout, name), ignore=shutil.ignore_patterns("build"))
            ptf = Path(sys.argv[0]).resolve()
            command = [sys.executable, "-E", ptf, "--test-dir", "ptf-tests/tests", "--list"]
            result = subprocess.run(command, cwd=checkout, capture_output=True, text=True, timeout=120, check=False)

        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("MetalinkAndBack", result.stdout)
