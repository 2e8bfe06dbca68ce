"""Programs cannot make the driver hang."""

import time
import unittest

import luna_command
from luna_command import LunaError


class Programs(unittest.TestCase):
    def test_a_program_that_does_not_finish_is_given_up(self):
        with self.assertRaisesRegex(LunaError, "'sleep 5' has not finished"):
            luna_command.run(["sleep", "5"], 0.05)

    def test_a_child_that_keeps_the_output_open_is_not_waited_for(self):
        began = time.monotonic()
        self.assertEqual(luna_command.check("failed", ["sh", "-c", "sleep 10 & echo done"]), "done\n")
        self.assertLess(time.monotonic() - began, 9)

    def test_a_failure_has_the_message_of_the_program_on_one_line(self):
        with self.assertRaisesRegex(LunaError, "^cannot do it: one two$"):
            luna_command.check("cannot do it", ["sh", "-c", "printf 'one\\ntwo\\n' >&2; exit 1"])
