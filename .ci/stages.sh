# Runs the stages of .ci/run, keeps a line on each for its summary, and records their results.

SKIPPED=77 # the exit code of a stage that this machine cannot run, as in Automake
results=build/stages.txt # lines of: stage, commit, seconds, result
summary=()
has_failed=0
chosen=() # the names of the stages and parts to run
unprepared= # a preparation that has not succeeded

verdict() {
    case $1 in
    0) echo ok ;;
    "$SKIPPED") echo skipped ;;
    *) echo FAILED ;;
    esac
}

# stage TITLE COMMAND...: a stage that fails does not keep the later ones from running.
stage() {
    local title=$1 began=$SECONDS status=0 result
    shift
    "$@" || status=$?
    result=$(verdict $status)
    [ "$result" != FAILED ] || has_failed=1
    summary+=("$(printf '%5d s  %s: %s' $((SECONDS - began)) "$title" "$result")")
}

# prepare TITLE COMMAND...: a stage without which later tests skip, so that their pass is incomplete.
prepare() {
    stage "$@"
    [[ ${summary[-1]} == *": ok" ]] || unprepared=$1
}

# choose NAME STAGE...: chooses the stage of that name, or all of its parts. Fails if there is none.
choose() {
    local name=$1 part status=1
    for part in "${@:2}"; do
        if [[ $part == "$name" || $part == "$name"/* ]]; then
            is_chosen "$part" || chosen+=("$part")
            status=0
        fi
    done
    return $status
}

is_chosen() { [[ " ${chosen[*]} " == *" $1"[\ /]* ]]; }

# each_part NAME COMMAND: runs and records `COMMAND PART` for each chosen part of a stage.
each_part() {
    local part status=0
    for part in "${chosen[@]}"; do
        if [ "${part%/*}" = "$1" ]; then record "$part" "$2" "$part" || status=$?; fi
    done
    return $status
}

# Ends with "dirty" unless the tracked files are those of a commit.
current_commit() { git describe --always --dirty --abbrev=8 --exclude '*' 2>/dev/null || echo dirty; }

# record NAME COMMAND...: adds the result to the file. The first line is the last if the run is killed.
record() {
    local name=$1 began=$SECONDS status=0 commit result
    shift
    commit=$(current_commit)
    mkdir -p "$(dirname "$results")"
    echo "$name $commit 0 unfinished" >>"$results"
    "$@" || status=$?
    result=$(verdict $status)
    [ "$(current_commit)" = "$commit" ] || commit=${commit%-dirty}-dirty
    [[ $result != ok || -z $unprepared ]] || result="incomplete without the step \"$unprepared\""
    echo "$name $commit $((SECONDS - began)) $result" >>"$results"
    return $status
}

last_record() { grep -s "^$1 " "$results" | tail -n 1 | grep . || echo "$1 - 0 not run"; }

has_passed() { [[ $(last_record "$1") == "$1 $(current_commit) "*" ok" && $(current_commit) != *dirty ]]; }

# list_results NAME...: fails if one of the stages has yet to pass on this commit.
list_results() {
    local row='%-20s %-15s %7s  %s\n' name commit seconds result remaining=()
    printf "$row" stage commit minutes result
    for name in "$@"; do
        read -r name commit seconds result <<<"$(last_record "$name")"
        printf "$row" "$name" "$commit" "$((seconds / 60)).$((seconds % 60 / 6))" "$result"
        has_passed "$name" || remaining+=("$name")
    done
    echo "Yet to pass on $(current_commit): ${remaining[*]:-nothing}"
    ((${#remaining[@]} == 0))
}

# when_idle COMMAND...: work that cannot be disturbed uses the processor while the tests in real time
# wait. Linux shares it among sessions first, and only then by `nice`. Start it in the background.
when_idle() {
    local session_file=build/idle-$BASHPID status=0
    local lower='echo 19 2>/dev/null >/proc/self/autogroup; echo $$ >"$0"; exec nice -n 19 "$@"'
    setsid --wait sh -c "$lower" "$session_file" "$@" || status=$?
    rm -f "$session_file"
    return $status
}

# finish PID LOG: waits for work in the background, and prints its output. Work from when_idle gets
# the usual priority first: beside other busy programs, it would hardly ever end.
finish() {
    local session status=0
    while grep -qx "$1" <<<"$(jobs -pr)"; do # each part of a stage starts at the lowest priority
        if read -r session 2>/dev/null <"build/idle-$1"; then
            echo 0 2>/dev/null >"/proc/$session/autogroup" || true
            renice -n 0 -g "$session" >/dev/null 2>&1 || true
        fi
        sleep 0.5
    done
    wait "$1" || status=$?
    cat "$2"
    return $status
}

# Work from when_idle has a session of its own, and would outlive a run that is interrupted.
end_idle_work() {
    local job session
    for job in $(jobs -pr); do
        if read -r session 2>/dev/null <"build/idle-$job"; then
            kill -- "$job" "-$session" 2>/dev/null || true
            rm -f "build/idle-$job"
        fi
    done
}
