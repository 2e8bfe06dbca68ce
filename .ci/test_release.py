"""What a continued `make test-release` repeats, in a tiny repository."""

import contextlib
import io
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import source
from history import History
from release import (
    Gate,
    Qualification,
    SourceHasChanged,
    State,
    Step,
    Suite,
    load_history,
    load_history_of_ci,
    make_hides_failures,
)
from source import Scope


def step(name, command="true", scope=Scope.CODE):
    return Step(name, f"echo {name} >>target/ran; {command}", scope)


PARTS = [step("first"), step("fragile", "test ! -e target/broken"), step("manual", scope=Scope.CODE_AND_DOCS)]
GATE = [step("other"), Step("quick", "true", gate=Gate.SAME_TESTS_OTHER_BUILD), Step("safety", "true", gate=Gate.INCLUDES_THE_STEP)]


class ContinuedRuns(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(mock.patch.dict(os.environ))
        script = "git init -q; mkdir target docs; echo target >.gitignore; touch code.rs docs/page.md; git add .; "
        subprocess.run(script + "git -c user.name=test -c user.email=test@localhost commit -qm start", shell=True, check=True)

    def begin(self, parts=PARTS):
        Path("target/ran").write_text("")
        self.qualification = Qualification(parts, History.load(Path("target/history.json")))
        self.qualification.history.begin_run(source.commit(), source.digest(Scope.CODE))

    def steps_run(self, only=""):
        self.begin()
        self.qualification.run(re.compile(only))
        return Path("target/ran").read_text().split()

    def test_only_a_failed_step_is_repeated(self):
        Path("target/broken").touch()
        self.assertEqual(self.steps_run(), ["first", "fragile", "manual"])
        self.assertFalse(self.qualification.is_complete())
        self.assertIn("FAILED: fragile", self.qualification.report())
        self.assertEqual(self.qualification.report()[-1].split(), ["total", "2", "-", "1", "-"])
        Path("target/broken").unlink()
        self.assertEqual(self.steps_run(), ["fragile"])
        self.assertEqual(self.steps_run(), [])
        self.assertTrue(self.qualification.is_complete())

    def test_a_change_of_the_docs_repeats_only_their_check(self):
        self.steps_run()
        Path("docs/page.md").write_text("new")
        Path("README.md").write_text("new")
        self.assertEqual(self.steps_run(), ["manual"])
        self.assertTrue(self.qualification.is_complete())

    def test_older_passes_are_named_and_repeated_last(self):
        self.steps_run(only="first")
        Path("new.rs").touch()
        self.assertEqual(self.steps_run(only="fragile"), ["fragile"])
        self.assertFalse(self.qualification.is_complete())
        self.assertIn(f"PASSED ON AN OLDER SOURCE: first (at {source.commit()[:8]})", self.qualification.report())
        self.assertEqual(self.steps_run(), ["manual", "first"])

    def test_a_step_during_which_the_source_changes_has_no_result(self):
        self.begin([step("editing", "echo new >code.rs")])
        with self.assertRaises(SourceHasChanged):
            self.qualification.run(re.compile(""))
        self.assertEqual(self.qualification.all_states(), {"editing": State.NOT_RUN})

    def test_a_suite_that_could_not_be_built_has_not_run(self):
        self.begin([step("first"), Suite("tests", "outside-gate", "false")])
        self.qualification.run(re.compile(""))
        self.assertEqual(self.qualification.all_states(), {"first": State.PASSED, "tests": State.NOT_RUN})

    def test_only_the_results_of_ci_on_this_source_count(self):
        ci = History(Path("target/ci.json"))
        ci.begin_run("old", "another source")
        ci.note_pass("older", 1)
        ci.begin_run("new", source.digest(Scope.CODE))
        ci.note_pass("same", 1)
        ci.note_pass("flaky", 1)
        ci.begin_run("new", source.digest(Scope.CODE))
        ci.note_failure("flaky")
        self.begin([step("older"), step("same"), step("flaky")])
        self.qualification.adopt_results(ci)
        self.assertEqual(self.qualification.all_states(), {"older": State.NOT_RUN, "same": State.PASSED, "flaky": State.FAILED})

    def test_a_failure_in_ci_counts_until_a_later_pass(self):
        self.steps_run()
        ci = History(Path("target/ci.json"))
        ci.begin_run("new", source.digest(Scope.CODE))
        ci.note_failure("first")
        for expected in (State.FAILED, State.PASSED):
            self.begin()
            self.qualification.adopt_results(ci)
            self.assertEqual(self.qualification.all_states()["first"], expected)
            self.qualification.run(re.compile(""))

    def ci_on_this_source(self):
        ci = History(Path("target/ci.json"))
        ci.begin_run("new", source.digest(Scope.CODE))
        return ci

    def states_after(self, ci):
        self.begin(GATE)
        self.qualification.adopt_results(ci)
        return list(self.qualification.all_states().values())

    def test_a_failure_in_the_gate_of_ci_fails_the_steps_with_its_tests(self):
        self.begin(GATE)
        self.qualification.run(re.compile(""))
        ci = self.ci_on_this_source()
        ci.runs[-1].has_reached_queue = True
        ci.begin_run("new", source.digest(Scope.CODE))
        ci.note_failure("luna-tests::all fencing::a_safety_test")
        self.assertEqual(self.states_after(ci), [State.PASSED, State.FAILED, State.FAILED])
        self.qualification.run(re.compile(""))
        self.assertEqual(self.states_after(ci), [State.PASSED] * 3)

    def test_a_passed_gate_replaces_only_the_failure_of_another_source(self):
        self.begin(GATE)
        self.qualification.history.note_failure("safety")
        self.qualification.history.save()
        ci = self.ci_on_this_source()
        ci.runs[-1].has_reached_queue = True
        self.assertEqual(self.states_after(ci), [State.NOT_RUN, State.NOT_RUN, State.FAILED])
        Path("new.rs").touch()
        ci = self.ci_on_this_source()
        self.assertEqual(self.states_after(ci), [State.NOT_RUN, State.NOT_RUN, State.FAILED])
        ci.runs[-1].has_reached_queue = True
        self.assertEqual(self.states_after(ci), [State.NOT_RUN, State.NOT_RUN, State.PASSED])

    def test_a_failure_outlives_results_on_another_source(self):
        ci = self.ci_on_this_source()
        ci.runs[-1].has_reached_queue = True
        ci.note_failure("other")
        ci.begin_run("next", "another source")
        ci.note_pass("other", 1)
        self.begin(GATE)
        self.qualification.history.note_failure("safety")
        self.qualification.history.begin_run("next", "another source")
        self.qualification.history.note_failure("safety")
        self.qualification.history.save()
        self.assertEqual(self.states_after(ci), [State.FAILED, State.NOT_RUN, State.FAILED])

    def test_a_continued_run_still_reports_a_retried_guest(self):
        parts = [step("guest", 'echo the guest hung >>"${LUNA_RETRIED:-target/retried}"')]
        self.begin(parts)
        self.qualification.run(re.compile(""))
        self.begin(parts)
        self.assertIn("the guest hung", self.qualification.report())
        Path("new.rs").touch()
        self.begin(parts)
        self.assertIn("the guest hung", self.qualification.report())

    def test_a_run_of_changed_tests_is_not_remembered(self):
        path = Path("target/history.json")
        self.enterContext(mock.patch.object(tempfile, "tempdir", str(Path("target").absolute())))
        self.assertEqual(load_history(path, {"HOME": "/root", "LUNA_BIN": "", "LUNA_SUMMARY_OF": "/src"}).path, path)
        for variable in ("LUNA_BIN", "LUNA_SEEDS", "SAN_luna", "SAN_TIMES", "BENCH_SAN", "OLD_KERNEL"):
            self.assertNotEqual(load_history(path, {variable: "5"}).path, path, variable)

    def test_a_run_of_changed_tests_adopts_nothing(self):
        ci = self.ci_on_this_source()
        ci.note_pass("other", 1)
        ci.save()
        self.assertIs(self.states_after(load_history_of_ci(ci.path, {"LUNA_SEEDS": "5000"}))[0], State.NOT_RUN)
        self.assertIs(self.states_after(load_history_of_ci(ci.path, {}))[0], State.PASSED)

    def test_of_changed_tests_in_ci_only_the_failures_count(self):
        command = [sys.executable, "-B", Path(source.__file__).with_name("history.py"), "target/ci.json", "begin"]
        for variables, expected in (({"SAN_short": "1"}, State.NOT_RUN), ({}, State.PASSED)):
            subprocess.run(command, env={"PATH": os.environ["PATH"], **variables}, check=True)
            ci = History.load(Path("target/ci.json"))
            ci.note_pass("first", 1)
            ci.note_failure("fragile")
            self.begin()
            self.qualification.adopt_results(ci)
            self.assertEqual(self.qualification.all_states(), {"first": expected, "fragile": State.FAILED, "manual": State.NOT_RUN})

    def test_an_adopted_failure_outlives_a_later_pass_in_ci(self):
        ci = self.ci_on_this_source()
        ci.note_failure("other")
        self.states_after(ci)
        ci.note_pass("other", 1)
        self.assertIs(self.states_after(ci)[0], State.FAILED)

    def test_a_report_writes_no_history(self):
        self.begin()
        self.qualification.is_report_only = True
        self.qualification.adopt_results(self.ci_on_this_source())
        self.assertFalse(self.qualification.history.path.exists())

    def test_a_recipe_of_a_test_is_code(self):
        self.steps_run()
        Path("tests/recipes").mkdir(parents=True)
        Path("tests/recipes/platform.md").touch()
        self.assertEqual(self.steps_run(), ["first", "fragile", "manual"])

    def test_a_dry_run_of_make_is_recognized(self):
        for flags in ("n", "ik -- RELEASE=--report", "t"):
            self.assertTrue(make_hides_failures(flags), flags)
        for flags in ("", "k", " -j2 --jobserver-auth=3,4 --no-print-directory", " -- RELEASE=--only"):
            self.assertFalse(make_hides_failures(flags), flags)
