# Runs the stages of .ci/run, and keeps a line on each for its summary.

SKIPPED=77 # the exit code of a stage that this machine cannot run, as in Automake
summary=()
has_failed=0

# stage NAME COMMAND...: a stage that fails does not keep the later ones from running.
stage() {
    local name=$1 began=$SECONDS status=0 verdict
    shift
    "$@" || status=$?
    case $status in
    0) verdict=ok ;;
    "$SKIPPED") verdict=skipped ;;
    *)
        verdict=FAILED
        has_failed=1
        ;;
    esac
    summary+=("$(printf '%5d s  %s: %s' $((SECONDS - began)) "$name" $verdict)")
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
    if read -r session 2>/dev/null <"build/idle-$1"; then
        echo 0 2>/dev/null >"/proc/$session/autogroup" || true
        renice -n 0 -g "$session" >/dev/null 2>&1 || true
    fi
    wait "$1" || status=$?
    cat "$2"
    return $status
}
