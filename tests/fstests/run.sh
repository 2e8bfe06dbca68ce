#!/bin/bash
# Runs the generic tests of fstests on Luna, and compares their outcomes with the file `expected`. Run it as root; `make fstests` does.
#
#   LUNA_BIN=path/to/luna tests/fstests/run.sh FSTESTS [TEST...]
#
# FSTESTS is a built fstests tree, which is only read. A TEST is 001, generic/001, or a group such as @acl; the default is @auto. An excluded test
# runs only if it is named by its number. These variables are optional:
#
#   JOBS         how many tests run concurrently, each on its own pair of volumes (default: 2)
#   TIME_LIMIT   the seconds after which a test is killed and fails (default: 600)
#   RESULTS      the directory for logs and outputs (default: target/fstests)
#   TMPDIR       the directory for the sparse files that back the LUNs (default: /var/tmp)
#
# The exit status is 0 if all outcomes are as expected and luna fsck finds no errors, 1 if not, and 2 if the tests could not be started.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
job_count=${JOBS:-2}
time_limit=${TIME_LIMIT:-600}
results=$(realpath -m "${RESULTS:-$here/../../target/fstests}")

# The members of each group, and the expected and actual outcome of each test. A test is identified by its number.
declare -A members expected reasons actual
selected=()
excluded=()
problems=()

refuse() {
    echo "fstests: $*" >&2
    exit 2
}

check_prerequisites() {
    local user
    [ "$(id -u)" = 0 ] || refuse "cannot mount volumes as an ordinary user; run this as root"
    [ -x "${LUNA_BIN:-}" ] || refuse "LUNA_BIN does not name a program; set it to the path of luna, or use 'make fstests'"
    [[ $job_count =~ ^[1-9][0-9]*$ && $time_limit =~ ^[1-9][0-9]*$ ]] || refuse "JOBS and TIME_LIMIT must be positive numbers"
    [[ -x $tree/ltp/fsx && -f $tree/tests/generic/group.list ]] || refuse "$tree is not a built fstests tree; build it as its README describes"
    for user in fsgqa fsgqa2 123456-fsgqa; do
        id "$user" &>/dev/null || refuse "the test user $user does not exist; create it as the README of fstests describes"
    done
}

read_groups() {
    local test groups group
    while read -r test groups; do
        for group in all $groups; do members[$group]+=" $test"; done
    done < <(grep '^[0-9]' "$tree/tests/generic/group.list")
}

# expand WORD: prints the tests that a number or a group stands for.
expand() {
    if [[ $1 = @?* ]]; then echo "${members[${1#@}]:-}"; else echo "${1#generic/}"; fi
}

# The first entry that covers a test counts, so that a single test can be an exception to its group.
read_expected() {
    local line outcome words word test
    while read -r line; do
        [[ $line =~ ^(pass|fail|flaky|notrun|exclude)((\ +([0-9]+|@[a-z0-9_]+))+):\ +(.+)$ ]] ||
            refuse "cannot parse '$line' in $here/expected; write 'OUTCOME TEST...: REASON'"
        outcome=${BASH_REMATCH[1]}
        words=${BASH_REMATCH[2]}
        for word in $words; do
            for test in $(expand "$word"); do
                [ -z "${expected[$test]:-}" ] || continue
                expected[$test]=$outcome
                reasons[$test]=${line#*: }
            done
        done
    done < <(grep -v '^\(#\|$\)' "$here/expected")
}

select_tests() {
    local word test
    local -A is_wanted=()
    for word in "$@"; do
        [ -n "$(expand "$word")" ] || refuse "$tree has no generic tests in the group '$word'; see its doc/group-names.txt"
        for test in $(expand "$word"); do
            [[ "${members[all]} " = *" $test "* ]] || refuse "$tree has no test '$word'; name a test as 001 or generic/001, or a group as @acl"
            if [[ $word != @* || ${expected[$test]:-} != exclude ]]; then is_wanted[$test]=yes; else : "${is_wanted[$test]:=no}"; fi
        done
    done
    for test in ${members[all]}; do
        case ${is_wanted[$test]:-} in
        yes) selected+=("$test") ;;
        no) excluded+=("$test") ;;
        esac
    done
    [ ${#selected[@]} -gt 0 ] || refuse "all of these tests are excluded in $here/expected; name one by its number to run it anyway"
}

# Killing unshare kills the first process of its PID namespace, and with it all daemons and mounts of the job.
clean_up() {
    jobs -p | xargs -r kill -KILL 2>/dev/null || true
    wait
    # A test that is killed leaves its loop devices behind.
    losetup --list --noheadings --output NAME,BACK-FILE | awk -v name="${luns##*/}" 'index($2, name) { print $1 }' | xargs -r losetup --detach
    rm -rf --one-file-system "$luns"
}

run_jobs() {
    local job index tests
    local -A pids=()
    mkdir -p "$results"
    rm -rf "$results"/job-[0-9]* "$results/outcomes"
    luns=$(mktemp -d "${TMPDIR:-/var/tmp}/luna-fstests-XXXXXX")
    trap clean_up EXIT
    for ((job = 0; job < job_count && job < ${#selected[@]}; job++)); do
        tests=()
        for ((index = job; index < ${#selected[@]}; index += job_count)); do tests+=("generic/${selected[index]}"); done
        mkdir "$results/job-$job" "$luns/$job"
        # Ignored signals are inherited, and some tests rely on the default action of SIGXFSZ, SIGPIPE or SIGINT.
        # The environment is cleared because variables such as SCRATCH_DEV_POOL would make tests overwrite real devices.
        env --default-signal --ignore-environment PATH=/usr/sbin:/usr/bin:/sbin:/bin LUNA_BIN="$LUNA_BIN" TIME_LIMIT="$time_limit" \
            unshare --mount --net --pid --mount-proc --kill-child "$here/job.sh" "$tree" "$luns/$job" "$results/job-$job" "${tests[@]}" </dev/null &
        pids[$job]=$!
    done
    for job in "${!pids[@]}"; do
        wait "${pids[$job]}" || problems+=("job $job did not finish, or luna fsck found errors; see $results/job-$job")
    done
}

# The summary of check lists every test after "Ran:", and then those that did not pass.
read_outcomes() {
    local label tests test
    local -A outcome_of=([Ran]=pass [Not run]=notrun [Failures]=fail)
    while IFS=: read -r label tests; do
        for test in $tests; do actual[${test#generic/}]=${outcome_of[$label]}; done
    done < <(grep -shE '^(Ran|Not run|Failures):' "$results"/job-*/check.log)
}

compare() {
    local test outcome wanted detail
    local -A count=([pass]=0 [fail]=0 [notrun]=0 [missing]=0)
    for test in "${selected[@]}"; do
        outcome=${actual[$test]:-missing}
        wanted=${expected[$test]:-pass}
        count[$outcome]=$((count[$outcome] + 1))
        echo "generic/$test $outcome" >>"$results/outcomes"
        case $wanted:$outcome in
        "$outcome:$outcome" | flaky:pass | flaky:fail | exclude:pass | exclude:notrun) continue ;;
        *:notrun) detail=$(cat "$results"/job-*/generic/"$test".notrun) ;;
        *:pass) detail="remove it from the list, which says: ${reasons[$test]}" ;;
        *) detail="see $results/job-*/generic/$test.*" ;;
        esac
        problems+=("generic/$test: $outcome instead of $wanted ($detail)")
    done
    echo
    [ ${#problems[@]} = 0 ] || printf 'UNEXPECTED  %s\n' "${problems[@]}"
    echo "fstests: ${count[pass]} passed, ${count[fail]} failed, ${count[notrun]} did not run, ${#excluded[@]} excluded; ${#problems[@]} unexpected"
    [ ${#problems[@]} = 0 ]
}

[ -n "${1:-}" ] || refuse "no fstests tree given; usage: make fstests FSTESTS=DIR [TESTS='001 @acl']"
tree=$(realpath -m "$1")
shift
check_prerequisites
read_groups
read_expected
select_tests "${@:-@auto}"
run_jobs
read_outcomes
compare
