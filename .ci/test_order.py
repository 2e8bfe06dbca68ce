"""The order of the queue, and what the history keeps."""

import contextlib
import io
import random
import tempfile
import unittest
from pathlib import Path

from history import History, Record
from order import Test, in_order, near_prefixes

TESTS = [Test(f"program {module}::{number}") for module in ("ha", "san", "web") for number in range(30)]


def history_of(records):
    history = History(Path("unused"), {f"program {name}": record for name, record in records.items()})
    history.begin_run("commit")
    return history


class Order(unittest.TestCase):
    def test_failures_come_first_then_near_tests_then_the_oldest(self):
        records = {
            "web::new": Record(1, 400, 4),
            "ha::new": Record(1, 400, 4),
            "web::old": Record(1, 100, 1),
            "web::failed": Record(1, 300, 3, failed_in_run=4),
            "web::never": Record(),
        }
        tests = [Test(f"program {name}") for name in records]
        order = in_order(tests, history_of(records), ("ha::",), 7, 1000)
        self.assertEqual([test.name for test in order], ["web::failed", "ha::new", "web::never", "web::old", "web::new"])

    def test_without_a_history_every_test_can_come_first(self):
        orders = [in_order(TESTS, history_of({}), (), sample, 1000) for sample in range(5000, 5000 + len(TESTS))]
        self.assertEqual({order[0] for order in orders}, set(TESTS))
        self.assertTrue(all(len(order) == len(TESTS) and set(order) == set(TESTS) for order in orders))

    def test_changes_in_one_place_keep_no_test_from_running(self):
        """Each run has time for 38 of the 90 tests, and the same 60 are always near."""
        history = history_of({test.name: Record(10) for test in TESTS})
        samples = random.Random(1)
        for run in range(1, 10):
            for test in in_order(TESTS, history, ("ha::", "san::"), samples.getrandbits(28), 380)[:38]:
                history.tests[test.id] = Record(10, run, run)
            self.assertGreater(min(record.passed_in_run for record in history.tests.values()), run - 3)

    def test_changed_files_select_their_rows_and_their_own_module(self):
        table = "# a comment\n\nfs/ calls::\nfs/src/fuse/ signals:: posix_\nlun/ san::\n"
        changed = ["fs/src/fuse/locks.rs", "tests/tests/all/ha/images.rs", "tests/tests/all/git.rs", "docs/lun/x.md"]
        self.assertEqual(near_prefixes(changed, table), ("calls::", "git::", "ha::", "posix_", "signals::"))


class Storage(unittest.TestCase):
    def test_a_damaged_history_is_replaced(self):
        for content in ["", '{"tests": {"a b": {"sec', "[]", '{"tests": {"a b": {"unknown": 1}}, "runs": []}']:
            with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stderr(io.StringIO()) as errors:
                path = Path(directory, "history.json")
                path.write_text(content)
                self.assertEqual(History.load(path), History(path))
                self.assertIn("starting a new history", errors.getvalue())

    def test_the_report_names_the_oldest_pass_and_counts_only_this_run(self):
        history = history_of({"never": Record()})
        history.note_pass("program old", 5)
        history.note_pass("program broken", 5)
        history.begin_run("next")
        history.note_pass("program new", 70)
        history.note_pass("program broken", 5)
        history.begin_run("last")
        history.note_pass("program new", 60)
        history.note_failure("program broken")
        report = "\n".join(history.report())
        self.assertRegex(report, "oldest pass: in run 1 of 3, on .*: program old\n== 1 of 4 tests have not yet run")
        self.assertIn("    60  program new\n", report)
        self.assertTrue(report.endswith("ci: 1 passed, 1 failed"), report)
        history.begin_run("without time for the queue")
        self.assertIn("FAILED in run 3: program broken", history.report())
