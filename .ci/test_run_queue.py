"""The queue with the real nextest and tests/nextest.sh, on a tiny workspace."""

import contextlib
import fcntl
import io
import math
import os
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

import run_queue
from history import History, Record

TREE = Path(__file__).resolve().parent.parent
COPIED = [".cargo/config.toml", "tests/contain.sh", "tests/nextest.sh", "tests/runner.sh"]
FILES = {
    "Cargo.toml": '[workspace]\n[package]\nname = "luna-tests"\nedition = "2024"\n[features]\nmounts = []\n',
    "src/bin/luna.rs": "fn main() {}",
    "src/bin/luna-csi.rs": "fn main() {}",
    "tests/promises": "promised\n",
    "tests/safety": "# a property\nsafe\nunsafe_now\n",
    "tests/near": "",
    "tests/slow-units": "",
    "tests/all.rs": """
        use std::{fs::File, thread::sleep, time::Duration};
        fn alone_in_its_group() {
            let lock = File::create("guest").unwrap();
            lock.try_lock().unwrap();
            sleep(Duration::from_secs(1));
        }
        #[test] fn promised() {}
        #[test] fn safe() {}
        #[test] fn unsafe_now() { panic!() }
        #[test] #[ignore] fn ignored() {}
        #[test] fn guest_a() { alone_in_its_group() }
        #[test] fn guest_b() { alone_in_its_group() }
        #[test] fn fails() { panic!("the reason") }
        #[test] fn hangs() {
            let lock = File::create("hanging").unwrap();
            lock.lock().unwrap();
            File::create("has-started").unwrap();
            sleep(Duration::from_secs(600));
        }
    """,
    ".config/nextest.toml": """
        [profile.default]
        fail-fast = false
        [profile.gate.junit]
        path = "junit.xml"
        [test-groups]
        guest = { max-threads = 1 }
        [[profile.default.overrides]]
        filter = 'test(guest_)'
        test-group = 'guest'
        threads-required = 3
        [[profile.default.overrides]]
        filter = 'test(=hangs)'
        threads-required = 'num-test-threads'
        [[profile.default.overrides]]
        filter = 'all()'
        threads-required = 2
    """,
}


def id_of(name):
    return f"luna-tests::all {name}"


class RealNextest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(contextlib.chdir(cls.enterClassContext(tempfile.TemporaryDirectory())))
        # These tests themselves run under a nextest, whose settings must not apply.
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("NEXTEST", "CARGO_TARGET"))}
        cls.enterClassContext(mock.patch.dict(os.environ, environment | {"NEXTEST_TEST_THREADS": "10"}, clear=True))
        for name in [*COPIED, *FILES]:
            Path(name).parent.mkdir(parents=True, exist_ok=True)
        for name in COPIED:
            shutil.copy(TREE / name, name)
        for name, text in FILES.items():
            Path(name).write_text(text)
        subprocess.run("cargo generate-lockfile --offline && tests/nextest.sh build", shell=True, check=True)
        run_queue.LOGS.mkdir()

    def setUp(self):
        self.history = History(Path("history.json"))
        self.history.begin_run("0123456789")

    def test_a_run_starts_only_what_ends_in_time_and_names_the_rest(self):
        self.history.tests = {id_of("hangs"): Record(seconds=4000), id_of("removed"): Record(1, 1, 1)}
        self.history.begin_run("0123456789")
        self.history.save()
        command = [TREE / ".ci/run_queue.py", "history.json", str(time.time() + 3000), str(time.time() + 3100)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 1, result)
        self.assertRegex(result.stdout, r"(?s)FAIL .* fails\n.*the reason.*== NOT RUN: 1 tests[^\n]*\nhangs\n")
        stored = History.load(self.history.path).tests
        results = {test.split()[1]: (record.passed_in_run, record.failed_in_run) for test, record in stored.items()}
        self.assertEqual(results, {"guest_a": (2, 0), "guest_b": (2, 0), "fails": (0, 2), "hangs": (0, 0)})

    def test_a_test_that_is_cut_off_dies_and_neither_passes_nor_fails(self):
        tests, capacity = run_queue.load_tests(math.inf)
        self.assertEqual({test.name: test.threads for test in tests}, {"guest_a": 3, "guest_b": 3, "hangs": 10, "fails": 2})
        queue = run_queue.Queue(sorted(tests, key=lambda test: test.name != "hangs"), capacity, self.history)
        with mock.patch("time.monotonic", lambda: 500 if Path("has-started").exists() else 0):
            queue.run(math.inf, 500)
            with contextlib.redirect_stdout(io.StringIO()) as output:
                queue.name_tests_not_run()
        self.assertIn("hangs (cut off after 500 s)\nfails\nguest_a\nguest_b\n", output.getvalue())
        self.assertFalse(queue.has_failure)
        self.assertEqual(self.history.record_of(id_of("hangs")), Record())
        queue.running[0].process.wait()
        with open("hanging") as lock:
            # This blocks for as long as the test's process lives.
            fcntl.flock(lock, fcntl.LOCK_EX)

    def test_the_results_of_the_gate_are_read_from_its_report(self):
        subprocess.run(["tests/nextest.sh", "gate"], capture_output=True, check=False)
        self.history.add_junit_report(Path("target/nextest/gate/junit.xml"))
        results = {test: (record.passed_in_run, record.is_failing()) for test, record in self.history.tests.items()}
        self.assertEqual(results, {id_of("safe"): (1, False), id_of("unsafe_now"): (0, True)})
