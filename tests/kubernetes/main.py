"""Installs the chart, registers the driver, and runs the tests. The arguments are those of `unittest discover`."""

import sys
import unittest
from pathlib import Path

import kube
import sidecars

kube.install_chart()
for node in kube.NODES:
    sidecars.register(node)
arguments = ["run.sh", "discover", "--verbose", "--start-directory", str(Path(__file__).parent), *sys.argv[1:]]
result = unittest.main(module=None, argv=arguments, exit=False).result
if result.testsRun == 0:
    sys.exit("no test has that name")
sys.exit(not result.wasSuccessful())
