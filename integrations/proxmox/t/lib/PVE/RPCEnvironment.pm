package PVE::RPCEnvironment;

# Stand-in for tests: tells whether this process is the worker of a task.

use strict;
use warnings;

our $IS_WORKER = 0;

sub is_worker {
    return $IS_WORKER;
}

1;
