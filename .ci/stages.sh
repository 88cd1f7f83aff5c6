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

# finish PID LOG: waits for work in the background, and prints its output.
finish() {
    local status=0
    wait "$1" || status=$?
    cat "$2"
    return $status
}
